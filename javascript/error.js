import { read, text, Writer } from "./wire.js";

const HANDLER_FIELDS = { 1: "kind", 2: "text", 3: "traceback", 4: "place", 5: "server", 6: "function", 7: "instance", 8: "attempt" };

/** An error from PALM. `name` is the same as in Python, such as HandlerFailed or NoSuchServer. */
export class PalmError extends Error {
  constructor(name, message, definite) {
    super(message);
    this.name = name;
    this.definite = definite;
  }

  static read(data) {
    const error = new PalmError("PalmError", "", false);
    const answer = {};
    for (const [field, value] of read(data)) {
      if (field === 1) error.name = text(value);
      else if (field === 2) error.message = text(value);
      else if (field === 3) error.definite = value !== 0;
      else if (field === 5) error.cause = text(value);
      else if (field === 6) error.retryAfterMs = value / 1000;
      else if (field === 7) answer.status = value;
      else if (field === 8) answer.details = JSON.parse(text(value));
      else if (field === 4) {
        error.handler = {};
        for (const [key, detail] of read(value)) {
          if (key in HANDLER_FIELDS) error.handler[HANDLER_FIELDS[key]] = typeof detail === "number" ? detail : text(detail);
        }
      }
    }
    return answer.status ? asApplicationError(error, answer) : error;
  }
}

/** A function's answer, such as "not found". See palm.d.ts. */
export class ApplicationError extends PalmError {
  static status = 400;

  constructor(message = "", options = {}) {
    if (typeof message !== "string" || typeof options !== "object") {
      throw new TypeError('an ApplicationError takes a text and options, as in new ApplicationError("sold out", { status: 409 })');
    }
    super(new.target.name || "ApplicationError", message, true);
    this.status = options.status ?? new.target.status;
    this.details = options.details ?? null;
    if ("cause" in options) {
      this.cause = options.cause;
    }
  }
}

/** The application errors that other functions have answered with. */
const received = new WeakSet();

/** Returns whether this is an ApplicationError that the program has created itself. */
export function isOwnAnswer(error) {
  return error instanceof ApplicationError && !received.has(error);
}

/** Returns a HandlerFailed, with the same name and properties, as an instance of ApplicationError. */
function asApplicationError(failed, { status, details }) {
  const error = Object.assign(new ApplicationError(failed.message, { status, details }), failed);
  received.add(error);
  return error;
}

/** Encodes the fields of Error (protos/gateway.proto) that the instance needs if a function throws a PalmError. */
export function encodeError({ name, definite, cause, retryAfterMs }) {
  return new Writer().text(1, name).flag(3, definite).text(5, typeof cause === "string" && cause).microseconds(6, retryAfterMs).data();
}

/** Converts the problem details of an HTTP response or a failed task. */
export function errorOfProblem(problem) {
  const error = new PalmError(problem.error, problem.detail, problem.definite);
  if (problem.cause) error.cause = problem.cause;
  if (problem.retry_after !== undefined) error.retryAfterMs = problem.retry_after * 1000;
  if (problem.error === "HandlerFailed") {
    error.handler = Object.fromEntries(Object.values(HANDLER_FIELDS).filter((key) => problem[key]).map((key) => [key, problem[key]]));
  }
  // The status does not tell, because a HandlerFailed whose cause is Forbidden has 403.
  return "details" in problem ? asApplicationError(error, problem) : error;
}
