/** Describes a function's exception to the instance. See Failure in protos/worker.proto. */

import { format } from "node:util";
import { ApplicationError, encodeError, isOwnAnswer, PalmError } from "./error.js";
import { encodeJson } from "./payloads.js";
import { Writer } from "./wire.js";

/** Python's limit, about 30 years. */
const MAX_DELAY_MS = 1e12;
const MAX_DETAILS_BYTES = 16 << 10;
/** The standard 4xx statuses, except 407, 408 and 421, which HTTP clients handle by themselves. */
const STATUSES = [400, 401, 402, 403, 404, 405, 406, 409, 410, 411, 412, 413, 414, 415, 416, 417, 418, 422, 423, 424, 425, 426, 428, 429, 431, 451];

/** The caller sent a payload that the function cannot take. */
export class BadPayload extends Error {
  name = "palm.BadPayload";
}

/** A function throws this to run again later. See server.d.ts. */
export class Retry extends Error {
  name = "Retry";

  constructor(reason = "", options = {}) {
    const { delayMs } = options;
    if (typeof reason !== "string" || typeof options !== "object") {
      throw new PalmError("BadRequest", 'a Retry takes a reason and options, as in new Retry("busy", { delayMs: 500 })', true);
    }
    if (delayMs !== undefined && !(typeof delayMs === "number" && delayMs >= 0 && delayMs <= MAX_DELAY_MS)) {
      throw new PalmError("BadRequest", `delayMs is ${delayMs}; it must be a number from 0 to ${MAX_DELAY_MS}`, true);
    }
    super(reason || "the function asked to be retried", options);
    this.delayMs = delayMs;
  }
}

/** `isShared` says whether the function threw the error for a batch of several messages. */
export function encodeFailure(thrown, { retries, retryOn = retryByDefault }, isShared = false) {
  const failure = new Writer();
  const answer = Array.from(chainOfCauses(thrown)).find((link) => !(link instanceof AggregateError));
  if (isOwnAnswer(answer)) {
    try {
      failure.raw(encodeAnswer(answer)).flag(11, isShared && retries && retryOn === retryByDefault);
      thrown = answer;
    } catch (invalid) {
      thrown = new TypeError(`invalid ${textOf(() => answer.name)}: ${textOf(() => invalid.message)}`, { cause: answer });
      thrown.stack = String(thrown); // the cause's frames show where to fix it
    }
  }
  const error = thrown instanceof Error ? thrown : { name: "Error", message: textOf(() => thrown) };
  const { nested, isWrapped } = findPalmError(error);
  if (nested) {
    failure.bytes(5, encodeError(nested)).flag(6, isWrapped);
  }
  let text = textOf(() => error.message);
  if (error === nested && error instanceof ApplicationError) { // its message does not say which call has failed
    text = textOf(() => `${error.handler.server}.${error.handler.function} raised ${error.handler.kind}: ${text}`);
  }
  if (!(error instanceof Retry)) {
    try {
      failure.flag(4, retries && !(error instanceof BadPayload) && retryOn(thrown));
    } catch (broken) {
      text += ` (not retried, because retryOn threw ${textOf(() => String(broken))})`;
    }
  } else if (!retries) {
    text += ", but it has no retries: set the option retries";
  } else if (error.delayMs === undefined) {
    failure.flag(4, true);
  } else {
    failure.flag(4, true).entry(7, Math.round(error.delayMs * 1000));
  }
  const stacks = Array.from(chainOfCauses(error), (link) => textOf(() => link.stack ?? ""));
  return failure.text(1, textOf(() => error.name)).text(2, text).text(3, stacks.join("\nCaused by: ")).data();
}

function retryByDefault(error) {
  return !isOwnAnswer(error);
}

/** Encodes the fields of an application error. Its constructor cannot check them, because a subclass may set them later. */
function encodeAnswer(error) {
  if (!STATUSES.includes(error.status)) {
    throw new TypeError(format("status is %o; it must be a standard 4xx status other than 407, 408 and 421", error.status));
  }
  let details;
  try {
    details = encodeJson(error.details ?? null);
  } catch (notJson) {
    throw new TypeError(`the details are not JSON: ${notJson.message}`);
  }
  if (details.length > MAX_DETAILS_BYTES) {
    throw new TypeError(`the details have ${details.length} bytes of JSON, but the limit is ${MAX_DETAILS_BYTES}`);
  }
  const fields = new Writer().number(8, error.status).bytes(9, details);
  for (let base = Object.getPrototypeOf(error.constructor); base.prototype instanceof ApplicationError; base = Object.getPrototypeOf(base)) {
    fields.text(10, base.name);
  }
  return fields.data();
}

/** Formats a part of a thrown value. This must not throw, because ending the process would run the function again. */
function textOf(read) {
  try {
    return format("%s", read());
  } catch {
    return "<a value whose toString() failed>";
  }
}

/** Yields an error and each of its causes once. The cause of an AggregateError is its first error. */
function* chainOfCauses(error) {
  for (const seen = new Set(); error instanceof Error && !seen.has(error); error = error instanceof AggregateError ? error.errors[0] : error.cause) {
    seen.add(error);
    yield error;
  }
}

/** Finds the PalmError that an error is, or the first in its chain of causes. An AggregateError stands for its first error. */
function findPalmError(error) {
  let isWrapped = false;
  for (const link of chainOfCauses(error)) {
    if (link instanceof PalmError && !isOwnAnswer(link)) {
      return { nested: link, isWrapped };
    }
    isWrapped ||= !(link instanceof AggregateError);
  }
  return {};
}
