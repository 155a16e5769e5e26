import { read, text } from "./wire.js";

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
    for (const [field, value] of read(data)) {
      if (field === 1) error.name = text(value);
      else if (field === 2) error.message = text(value);
      else if (field === 3) error.definite = value !== 0;
      else if (field === 4) {
        error.handler = {};
        for (const [key, detail] of read(value)) {
          error.handler[HANDLER_FIELDS[key]] = typeof detail === "number" ? detail : text(detail);
        }
      }
    }
    return error;
  }
}
