/** Serves JavaScript functions in a PALM cluster, as in `palm run words.js`. See javascript/README.md. */

import { decoderFor } from "./payloads.js";
import { Writer } from "./wire.js";
import { SOCKET_VARIABLE, WorkerProcess } from "./worker.js";

export { ApplicationError } from "./error.js";
export { Retry } from "./failure.js";
export { Output, PartFailed } from "./functions.js";

const PROTOCOL_VERSION = 1;

export function serve(name, functions, options = {}) {
  if (!process.env[SOCKET_VARIABLE]) {
    console.error("palm: start this program with PALM: palm run words.js, or palm run 'exec: node words.js'");
    process.exit(2);
  }
  // Service managers signal every process of a unit. The instance drains, and then tells this process to end.
  for (const signal of ["SIGTERM", "SIGINT"]) {
    process.on(signal, () => {});
  }
  const all = options.term ? { ...functions, on_term: (term, message) => options.term(Number(term), message) } : functions;
  const worker = new WorkerProcess(all, options);
  try {
    Object.entries(all).forEach(checkFunction);
  } catch (error) {
    worker.reportFailure(error.message);
    return;
  }
  worker.offer(encodeOffers(name, all, options));
}

function checkFunction([name, definition]) {
  decoderFor(definition.takes, `cannot serve ${name}: takes`);
  decoderFor(definition.returns, `cannot serve ${name}: returns`);
  const { concurrentCalls, concurrency } = definition;
  if (concurrentCalls !== undefined && !(Number.isSafeInteger(concurrentCalls) && concurrentCalls > 0)) {
    throw new TypeError(`cannot serve ${name}: concurrentCalls is ${concurrentCalls}; it must be a positive integer`);
  }
  if (definition.maxBackoffMs !== undefined && !(Number.isFinite(definition.maxBackoffMs) && definition.maxBackoffMs > 0)) {
    throw new TypeError(`cannot serve ${name}: maxBackoffMs is ${definition.maxBackoffMs}; it must be a positive number`);
  }
  if (definition.rate !== undefined && typeof definition.rate !== "string") {
    throw new TypeError(`cannot serve ${name}: rate is ${definition.rate}; it must be a string such as "50/s"`);
  }
  if (definition.cancellable !== undefined && typeof definition.cancellable !== "boolean") {
    throw new TypeError(`cannot serve ${name}: cancellable is ${definition.cancellable}; it must be true or false`);
  }
  if (concurrentCalls && concurrency > 1) {
    throw new TypeError(`cannot serve ${name}: it has both concurrentCalls and concurrency; set only one of them`);
  }
}

/** Describes the server and its functions to the instance. See Offers in protos/worker.proto. */
function encodeOffers(serverName, functions, options) {
  const offers = new Writer().number(1, PROTOCOL_VERSION).text(2, options.kind).text(3, serverName);
  for (const [name, definition] of Object.entries(functions)) {
    const encoded = new Writer().text(1, name).number(2, definition.retries);
    encoded.microseconds(3, definition.backoffMs).microseconds(4, definition.timeoutMs).flag(5, definition.atMostOnce);
    encoded.number(6, definition.concurrentCalls ?? definition.concurrency).number(7, definition.batch);
    encoded.flag(9, definition.concurrentCalls).flag(10, definition.optionalResult);
    encoded.microseconds(11, definition.maxBackoffMs).text(12, definition.rate);
    if (definition.cancellable !== undefined) {
      encoded.entry(13, Number(definition.cancellable));
    }
    if (definition.callers) {
      encoded.bytes(8, new Writer().texts(1, definition.callers).data());
    }
    offers.bytes(4, encoded.data());
    if (definition.outputs) {
      offers.bytes(10, new Writer().text(1, name).texts(2, definition.outputs).data());
    }
  }
  offers.text(5, options.partial).microseconds(6, options.partDeadlineMs).text(7, options.join);
  return offers.flag(8, options.consume).number(9, options.every).number(11, options.maxPayloadBytes);
}
