/** Calls a server's function: decodes its payloads, and encodes what it returns or throws as outcomes. */

import { BadPayload, encodeFailure } from "./failure.js";
import { decoderFor, encodeJson } from "./payloads.js";
import { varint, Writer } from "./wire.js";

/** The values of Outcome in protos/worker.proto. */
const [RESULT, FAILED, NONE, SEVERAL, EXPIRED] = [0, 1, 2, 3, 4];
const EMPTY = new Uint8Array();

/** A result of a SourceServer for one branch of the route. */
export class Output {
  constructor(branch, result) {
    this.branch = branch;
    this.result = result;
  }
}

/** Passed to `gather` in place of the result of a failed part. */
export class PartFailed {
  constructor(fields) {
    Object.assign(this, fields);
  }
}

/** Makes one call of a function, and resolves to an encoded Ended with an outcome for each message. */
export async function callFunction(definition, call) {
  const { payloads, messages, details, work } = call;
  const outcomes = new Writer();
  if (details.every(({ deadlineAt }) => deadlineAt !== undefined && deadlineAt < performance.now())) {
    messages.forEach(() => writeOutcome(outcomes, EXPIRED, EMPTY));
    return outcomes.data();
  }
  const folds = call.kind === "ReduceServer" && Array.isArray(payloads[0]);
  const inputs = payloads.map((payload) => decodePayload(payload, definition.takes));
  // A payload of the wrong type fails alone, and a batch function gets the others.
  const isValid = (_, i) => !(inputs[i] instanceof BadPayload);
  const results = await invoke(definition, folds, inputs.filter(isValid), messages.filter(isValid));
  let next = 0;
  for (const input of inputs) {
    const { value, thrown, isShared } = input instanceof BadPayload ? { thrown: [input] } : results[next++];
    try {
      if (thrown) {
        throw thrown[0];
      }
      await writeResults(outcomes, value, folds ? "bytes" : definition.returns, call, !definition.batch);
    } catch (error) {
      writeOutcome(outcomes, FAILED, encodeFailure(error, definition, isShared));
    }
  }
  return work.hasSeenRequest ? encodeStopped(messages) : outcomes.data();
}

/** Encodes the outcomes of a call whose results may be partial. See Cancel in protos/worker.proto. */
function encodeStopped(messages) {
  const outcomes = new Writer();
  messages.forEach(() => writeOutcome(outcomes, FAILED, new Writer().text(1, "palm.Stopped").data()));
  return outcomes.data();
}

/** Decodes a payload or each of its parts. Returns a BadPayload if that fails. */
function decodePayload(payload, takes) {
  const decode = decoderFor(takes);
  try {
    return Array.isArray(payload) ? payload.map((part) => (part instanceof Uint8Array ? decode(part) : part)) : decode(payload);
  } catch (error) {
    return new BadPayload(`cannot read its payload as ${takes}: ${error.message}`);
  }
}

/**
 * Returns `{ value }` or `{ thrown: [error] }` for each input. The error is wrapped, because it may be undefined. It has
 * `isShared` if it was thrown for a batch of several messages.
 */
async function invoke(definition, folds, inputs, messages) {
  const run = definition.run ?? definition;
  const count = inputs.length; // the function may modify the array
  try {
    if (count === 0) {
      return [];
    }
    if (!definition.batch) {
      return [{ value: await (folds ? fold(definition, inputs[0], messages[0]) : run(inputs[0], messages[0])) }];
    }
    const results = await run(inputs, messages);
    if (!Array.isArray(results) || results.length !== count) {
      throw new TypeError(`a batch function must return an array with one result for each of its ${count} payloads`);
    }
    return Array.from(results, (value) => (value instanceof Error ? { thrown: [value] } : { value }));
  } catch (error) {
    return Array(count).fill({ thrown: [error], isShared: count > 1 });
  }
}

/** Reduces the operands. Each intermediate result is encoded and decoded, as it would be between two calls. */
async function fold(definition, [first, ...rest], message) {
  const run = definition.run ?? definition;
  let folded = first;
  for (const [i, next] of rest.entries()) {
    const operand = i === 0 ? folded : decoderFor(definition.takes)(encodeResult(folded, definition.returns));
    folded = await run(operand, next, message);
  }
  return encodeResult(folded, definition.returns);
}

async function writeResults(outcomes, returned, encoding, call, mayStream) {
  if (returned === undefined || returned === null) {
    return writeOutcome(outcomes, NONE, EMPTY);
  }
  const scatters = call.kind === "ScatterGatherServer" && call.work.function === "scatter";
  const isSequence = typeof returned.next === "function" || returned[Symbol.asyncIterator] || (scatters && Array.isArray(returned));
  const isSingle = encoding === "json" ? !isSequence && !(returned instanceof Output) : typeof returned === "string" || returned instanceof Uint8Array;
  if (isSingle) {
    return writeOutcome(outcomes, RESULT, encodeResult(returned, encoding));
  }
  const results = returned[Symbol.asyncIterator] || returned[Symbol.iterator] ? returned : [returned];
  return writeOutcome(outcomes, SEVERAL, await collect(results, encoding, call, mayStream));
}

/** Encodes results as the function produces them, and streams them if the caller asked for that. */
async function collect(results, encoding, { worker, work, first }, mayStream) {
  const encoded = new Writer();
  const isStreaming = mayStream && first.job.isStreamed;
  let [count, size, hasBranches] = [0, 0, false];
  for await (const result of results) {
    work.throwIfCancelled();
    if (count > 0 && hasBranches !== result instanceof Output) {
      throw new TypeError("a function returned results with and without a branch: use an Output for all or for none");
    }
    hasBranches = result instanceof Output;
    const data = encodeResult(hasBranches ? result.result : result, encoding);
    encoded.bytes(1, data);
    if (hasBranches) {
      encoded.bytes(2, encodeResult(result.branch));
    }
    if (isStreaming) {
      const yielded = new Writer().bytes(1, work.reference(first.index)).number(2, count).bytes(3, data);
      await worker.sendResult(hasBranches ? yielded.bytes(4, encodeResult(result.branch)) : yielded);
    }
    size += data.length;
    if (++count > worker.settings.maxResults || size > worker.settings.maxResultsBytes) {
      break; // the instance reports the limit
    }
  }
  return encoded.data();
}

function encodeResult(result, encoding) {
  if (encoding === "json") {
    const json = encodeJson(result);
    return Buffer.from(json.buffer, json.byteOffset, json.length);
  }
  if (typeof result === "string") {
    return Buffer.from(result);
  }
  if (result instanceof Uint8Array) {
    return result;
  }
  const kind = result?.constructor?.name ?? String(result);
  throw new TypeError(`a function returned ${kind}; it may return a Uint8Array, a string, an Output, several of them, or nothing. For other values, set returns: "json"`);
}

function writeOutcome(outcomes, kind, payload) {
  outcomes.bytes(1, payload).bytes(2, varint(kind));
}
