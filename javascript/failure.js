/** Describes a function's exception to the instance. See Failure in protos/worker.proto. */

import { encodeError, PalmError } from "./error.js";
import { Writer } from "./wire.js";

/** The first revision of the protocol with maxBackoffMs, rate and the delay of a Retry. */
export const WITH_RETRY_OPTIONS = 2;
/** Python's limit, about 30 years. */
const MAX_DELAY_MS = 1e12;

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

export function encodeFailure(thrown, { retries, retryOn = () => true }, { revision }) {
  const error = thrown instanceof Error ? thrown : new Error(String(thrown));
  const failure = new Writer();
  const { nested, isWrapped } = findPalmError(error);
  if (nested) {
    failure.bytes(5, encodeError(nested)).flag(6, isWrapped);
  }
  let text = error.message;
  if (!(error instanceof Retry)) {
    failure.flag(4, retries && !(error instanceof BadPayload) && retryOn(thrown));
  } else if (!retries) {
    text += ", but it has no retries: set the option retries";
  } else if (error.delayMs === undefined) {
    failure.flag(4, true);
  } else if (revision < WITH_RETRY_OPTIONS) {
    text += ", but a delay needs a `palm run` that is newer than release 0.4.0";
  } else {
    failure.flag(4, true).entry(7, Math.round(error.delayMs * 1000));
  }
  return failure.text(1, error.name).text(2, text).text(3, error.stack).data();
}

/** Finds the PalmError that an error is, or the first in its chain of causes. An AggregateError stands for its first error. */
function findPalmError(error) {
  let isWrapped = false;
  for (const seen = new Set(); error instanceof Error && !seen.has(error); ) {
    if (error instanceof PalmError) {
      return { nested: error, isWrapped };
    }
    seen.add(error);
    isWrapped ||= !(error instanceof AggregateError);
    error = error instanceof AggregateError ? error.errors[0] : error.cause;
  }
  return {};
}
