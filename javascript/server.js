/** Serves JavaScript functions in a PALM cluster, as in `palm run words.js`. See docs/languages.md. */

import { openSync, readSync, writeSync } from "node:fs";
import { connect } from "node:net";
import { Worker } from "node:worker_threads";
import { Asks, Message } from "./asks.js";
import { framed, WORKER, words } from "./frames.js";
import { decoderFor, encodeJson } from "./payloads.js";
import { numbers, read, text, varint, Writer } from "./wire.js";

const VERSION = 1;
const [RESULT, FAILED, NONE, SEVERAL, EXPIRED] = [0, 1, 2, 3, 4];
/** The most bytes and time for which outcomes accumulate before the instance is notified. */
const MAX_PENDING_BYTES = 32 << 10;
const NOTIFY_INTERVAL_MS = 1;
const EMPTY = new Uint8Array();

/** The caller sent a payload that the function cannot take. See Failure in protos/worker.proto. */
class BadPayload extends Error {
  name = "palm.BadPayload";
}

/** A result of a SourceServer for one branch of the route. */
export class Output {
  constructor(branch, result) {
    this.branch = branch;
    this.result = result;
  }
}

/** Passed to `gather` in place of the result of a failed part. */
export class PartFailed {
  constructor(known) {
    Object.assign(this, known);
  }
}

export function serve(name, functions, options = {}) {
  if (!process.env[WORKER]) {
    console.error("palm: start this program with PALM: palm run words.js, or palm run 'exec: node words.js'");
    process.exit(2);
  }
  // Service managers signal every process of a unit. The instance drains, and then tells this process to end.
  for (const signal of ["SIGTERM", "SIGINT"]) {
    process.on(signal, () => {});
  }
  const all = options.term ? { ...functions, on_term: (term, message) => options.term(Number(term), message) } : functions;
  const server = new Server(all, options);
  try {
    Object.entries(all).forEach(checkFunction);
  } catch (error) {
    server.say(4, new Writer().text(1, error.message));
    return;
  }
  server.say(1, offers(name, all, options));
}

function checkFunction([name, one]) {
  decoderFor(one.takes, `cannot serve ${name}: takes`);
  decoderFor(one.returns, `cannot serve ${name}: returns`);
}

function offers(name, functions, options) {
  const offers = new Writer().number(1, VERSION).text(2, options.kind).text(3, name);
  for (const [its, one] of Object.entries(functions)) {
    const offered = new Writer().text(1, its).number(2, one.retries);
    offered.number(3, Math.round((one.backoffMs ?? 0) * 1000)).number(4, Math.round((one.timeoutMs ?? 0) * 1000));
    offered.number(5, one.atMostOnce ? 1 : 0).number(6, one.concurrency).number(7, one.batch);
    if (one.callers) {
      offered.bytes(8, texts(1, one.callers).data());
    }
    offers.bytes(4, offered.data());
    if (one.outputs) {
      offers.bytes(10, new Writer().text(1, its).raw(texts(2, one.outputs).data()).data());
    }
  }
  offers.text(5, options.partial).number(6, Math.round((options.partDeadlineMs ?? 0) * 1000)).text(7, options.join);
  return offers.number(8, options.consume ? 1 : 0).number(9, options.every).number(11, options.maxPayloadBytes);
}

function texts(field, all) {
  return all.reduce((writer, one) => writer.text(field, one), new Writer());
}

class Server {
  #functions;
  #options;
  #path = process.env[WORKER];
  #socket = connect(this.#path);
  #asks = new Asks((field, word) => this.say(field, word));
  /** The FIFO from which one byte is read before each call, to claim it. */
  #turns;
  #turn = new Uint8Array(1);
  /** The FIFO for outcomes, the bytes written since the last notification, and the time of that notification. */
  #ended;
  #written = 0;
  #rung = 0;

  constructor(functions, options) {
    this.#functions = functions;
    this.#options = options;
    this.#socket.on("error", () => {}); // `close` follows
    this.#socket.on("close", () => process.exit(1)); // the instance is gone
    this.#socket.on("data", words((word) => this.#hear(word)));
  }

  say(field, word) {
    this.#socket.write(framed(new Writer().bytes(field, word.data()).data()));
  }

  #hear(word) {
    for (const [field, value] of read(word)) {
      if (field === 1) {
        const ear = new Worker(new URL("ear.js", import.meta.url), { workerData: this.#path });
        ear.on("message", () => {
          this.#turns = openSync(`${this.#path}.turns`);
          this.#ended = openSync(`${this.#path}.ended`, "w");
          this.#start(value);
        });
      } else if (field === 2) {
        this.#work(new Work(value));
      } else if (field === 3) {
        this.#end();
      } else if (field === 4) {
        this.#asks.hear(value);
      }
    }
  }

  async #start(birth) {
    const [, db] = [...read(birth)].find(([field]) => field === 5) ?? [];
    try {
      await this.#options.start?.({ db: db && text(db) });
      this.say(2, new Writer());
    } catch (error) {
      this.say(4, new Writer().text(1, `start threw ${error}`));
      this.#socket.end(() => process.exit(1));
    }
  }

  async #work(work) {
    this.#rung = performance.now();
    while (this.#hasTurn()) {
      this.#tell((await this.#call(work)).data());
      if (performance.now() - this.#rung > NOTIFY_INTERVAL_MS) {
        this.#ring();
      }
    }
    this.#ring({ isOver: true });
  }

  #hasTurn() {
    readSync(this.#turns, this.#turn);
    return this.#turn[0] === 1;
  }

  /** Writes an outcome synchronously, because the next call may crash this process. */
  #tell(outcome) {
    const frame = framed(outcome);
    if (this.#written + frame.length > MAX_PENDING_BYTES) {
      this.#ring({ more: frame.length > MAX_PENDING_BYTES });
    }
    this.#written += frame.length;
    for (let at = 0; at < frame.length; ) {
      at += writeSync(this.#ended, frame, at);
    }
  }

  #ring({ isOver = false, more = false } = {}) {
    const now = performance.now();
    const took = Math.round((now - this.#rung) * 1e6);
    this.say(3, new Writer().number(1, isOver ? 1 : 0).number(2, took).number(3, more ? 1 : 0));
    this.#written = 0;
    this.#rung = now;
  }

  async #call(work) {
    const { payloads, known } = work.next();
    const messages = known.map((one) => new Message(this.#asks, one));
    const ended = new Writer();
    if (messages.every((message) => message.leftMs < 0)) {
      messages.forEach(() => outcome(ended, EXPIRED, EMPTY));
      return ended;
    }
    const one = this.#functions[work.function];
    const scatters = this.#options.kind === "ScatterGatherServer" && work.function === "scatter";
    const folds = this.#options.kind === "ReduceServer" && Array.isArray(payloads[0]);
    const inputs = payloads.map((payload) => decoded(payload, one.takes));
    // A payload of the wrong type fails alone, and a batch function gets the others.
    const isValid = (_, i) => !(inputs[i] instanceof BadPayload);
    const results = await invoke(one, folds, inputs.filter(isValid), messages.filter(isValid));
    let next = 0;
    for (const input of inputs) {
      const { value, thrown } = input instanceof BadPayload ? { thrown: [input] } : results[next++];
      try {
        await (thrown ? failure(ended, thrown[0], one) : collect(ended, value, folds ? "bytes" : one.returns, scatters));
      } catch (error) {
        failure(ended, error, one);
      }
    }
    return ended;
  }

  async #end() {
    try {
      await this.#options.close?.();
    } catch (error) {
      console.error(error); // an exception must not prevent the exit
    }
    process.exit(0);
  }
}

/** Decodes a payload or each of its parts. Returns a BadPayload if that fails. */
function decoded(payload, takes) {
  const decode = decoderFor(takes);
  try {
    return Array.isArray(payload) ? payload.map((part) => (part instanceof Uint8Array ? decode(part) : part)) : decode(payload);
  } catch (error) {
    return new BadPayload(`cannot read its payload as ${takes}: ${error.message}`);
  }
}

/** Calls a function once. Returns `{ value }` or `{ thrown: [error] }` for each input, as even undefined can be thrown. */
async function invoke(one, folds, inputs, messages) {
  const run = one.run ?? one;
  const count = inputs.length; // the function may modify the array
  try {
    if (count === 0) {
      return [];
    }
    if (!one.batch) {
      return [{ value: await (folds ? fold(one, inputs[0], messages[0]) : run(inputs[0], messages[0])) }];
    }
    const results = await run(inputs, messages);
    if (!Array.isArray(results) || results.length !== count) {
      throw new TypeError(`a function returned no array with a result for each of ${count} payloads`);
    }
    return Array.from(results, (value) => (value instanceof Error ? { thrown: [value] } : { value }));
  } catch (error) {
    return Array(count).fill({ thrown: [error] });
  }
}

/** Reduces the operands. Each intermediate result is encoded and decoded, as it would be between two calls. */
async function fold(one, [first, ...rest], message) {
  const run = one.run ?? one;
  let folded = first;
  for (const [i, next] of rest.entries()) {
    const operand = i === 0 ? folded : decoderFor(one.takes)(bytes(folded, one.returns));
    folded = await run(operand, next, message);
  }
  return bytes(folded, one.returns);
}

/** A series of calls to one function. */
class Work {
  function = "";
  #payloads = [];
  #sequences = [];
  #counts = [];
  #jobs = [];
  #left = [];
  #attempts = [];
  #sizes = [];
  #tries = [];
  #places = [];
  #arrived = performance.now();
  /** The index of the next call, and of its first message. */
  #at = 0;
  #first = 0;
  /** The job of the next message, and how many of its messages were taken. */
  #job = 0;
  #ofJob = 0;

  constructor(word) {
    for (const [field, value] of read(word)) {
      if (field === 1) this.function = text(value);
      else if (field === 2) this.#payloads.push(value);
      else if (field === 3) this.#sequences = numbers(value);
      else if (field === 4) this.#counts = numbers(value);
      else if (field === 5) this.#jobs.push(job(value));
      else if (field === 6) this.#left = numbers(value);
      else if (field === 7) this.#attempts = numbers(value);
      else if (field === 9 && value) this.#payloads = this.#payloads.map(joined);
      else if (field === 10) this.#sizes = numbers(value);
      else if (field === 11) this.#tries = numbers(value);
      else if (field === 12) this.#places.push([...read(value)].flatMap(([, parts]) => numbers(parts)));
    }
  }

  /** Returns the payloads of the next call, and the metadata of each. */
  next() {
    const first = this.#first;
    this.#first += this.#sizes[this.#at++] ?? 1;
    const payloads = this.#payloads.slice(first, this.#first);
    return { payloads, known: payloads.map((_, i) => this.#message(first + i)) };
  }

  #message(i) {
    if (this.#ofJob === this.#counts[this.#job]) {
      this.#job++;
      this.#ofJob = 0;
    }
    this.#ofJob++;
    return {
      ...this.#jobs[this.#job],
      sequence: this.#sequences[i],
      part: this.#places[i] ?? [],
      attempt: this.#attempts[i] ?? 1,
      tries: this.#tries[i] ?? 1,
      leftMs: this.#left[i] ? (this.#left[i] - 1) / 1000 - (performance.now() - this.#arrived) : undefined,
    };
  }
}

/** Decodes a payload that consists of several parts. A part without a result is undefined. */
function joined(word) {
  return [...read(word)].map(([, part]) => {
    const [[field, value] = []] = read(part);
    return field === 2 ? new PartFailed(failed(value)) : value;
  });
}

function failed(word) {
  const known = { part: 0, reason: "", kind: "", text: "" };
  for (const [field, value] of read(word)) {
    if (field === 1) known.part = value;
    else if (field === 2) known.reason = text(value);
    else if (field === 3) known.kind = text(value);
    else if (field === 4) known.text = text(value);
  }
  return known;
}

function job(word) {
  const job = { client: "", job: 0, trace: EMPTY, session: "", stage: 0 };
  for (const [field, value] of read(word)) {
    if (field === 1) job.client = text(value);
    else if (field === 2) job.job = value;
    else if (field === 3) job.trace = value;
    else if (field === 4) job.session = text(value);
    else if (field === 5) job.stage = value;
  }
  return job;
}

async function collect(ended, result, returns, scatters) {
  if (result === undefined || result === null) {
    return outcome(ended, NONE, EMPTY);
  }
  const isSeveral = typeof result.next === "function" || result[Symbol.asyncIterator] || (scatters && Array.isArray(result));
  if (returns === "json" ? !isSeveral && !(result instanceof Output) : typeof result === "string" || result instanceof Uint8Array) {
    return outcome(ended, RESULT, bytes(result, returns));
  }
  const results = new Writer();
  const kinds = new Set();
  for await (const one of result[Symbol.asyncIterator] || result[Symbol.iterator] ? result : [result]) {
    const isNamed = one instanceof Output;
    results.bytes(1, bytes(isNamed ? one.result : one, returns));
    if (isNamed) {
      results.bytes(2, bytes(one.branch));
    }
    if (kinds.add(isNamed).size > 1) {
      throw new TypeError("a function returned results with a branch and without: an Output is needed for each, or for none");
    }
  }
  return outcome(ended, SEVERAL, results.data());
}

function bytes(result, returns) {
  if (returns === "json") {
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

function failure(ended, thrown, { retries, retryOn = () => true }) {
  const error = thrown instanceof Error ? thrown : new Error(String(thrown));
  const failure = new Writer().text(1, error.name).text(2, error.message).text(3, error.stack);
  return outcome(ended, FAILED, failure.number(4, retries && !(error instanceof BadPayload) && retryOn(thrown) ? 1 : 0).data());
}

function outcome(ended, kind, payload) {
  return ended.bytes(1, payload).bytes(2, varint(kind));
}
