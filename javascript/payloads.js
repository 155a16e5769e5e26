/** The encodings of payloads and results: bytes travel unchanged, strings as UTF-8, and other values as JSON. */

import { PalmError } from "./error.js";

const encoder = new TextEncoder();
const decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });
const DECODERS = { bytes: (data) => data, text: (data) => decoder.decode(data), json: (data) => parse(decoder.decode(data)) };

/** Encodes a value according to its type. Throws a TypeError if encoding would change it. */
export function encode(value) {
  if (value instanceof Uint8Array) {
    return value;
  }
  if (value instanceof ArrayBuffer) {
    return new Uint8Array(value);
  }
  return typeof value === "string" ? encoder.encode(value) : encodeJson(value);
}

export function encodeJson(value) {
  return encoder.encode(JSON.stringify(value, rejectLossyValues));
}

/** Returns the names and values of headers alternately. `headers` is a plain object or an iterable of pairs. */
export function encodeHeaders(headers = {}) {
  return Array.from(Symbol.iterator in headers ? headers : Object.entries(headers)).flatMap(([name, value]) => {
    if (typeof value !== "string") {
      throw new TypeError(`header ${name} has a value of type ${typeof value}; it must be a string`);
    }
    return [name, value];
  });
}

/** Returns an affinity key, or undefined if there is none. */
export function checkAffinity(key) {
  if (key != null && (typeof key !== "string" || key === "")) {
    throw new TypeError(`affinity is ${JSON.stringify(key)}; it must be a string that is not empty`);
  }
  return key ?? undefined;
}

/** Returns the function that decodes "bytes", "text" or "json". Any other encoding throws an error that names `option`. */
export function decoderFor(encoding = "bytes", option) {
  if (!Object.hasOwn(DECODERS, encoding)) {
    throw new TypeError(`${option} is ${encoding}; it can be "bytes", "text" or "json"`);
  }
  return DECODERS[encoding];
}

/** Like `decoderFor`, for the result of a function that has already run. */
export function resultDecoderFor(encoding) {
  const decode = decoderFor(encoding, "returns");
  return (data) => {
    try {
      return decode(data);
    } catch (error) {
      throw new PalmError("MessageFailed", `the result is not valid ${encoding}: ${error.message}`, false);
    }
  };
}

/** A replacer for JSON.stringify, which would silently turn NaN into null and a Map into {}. */
function rejectLossyValues(key, value) {
  const original = this[key];
  const isOmitted = value === undefined && key !== "" && !Array.isArray(this);
  const isLossy =
    typeof value === "object"
      ? ArrayBuffer.isView(original) || (value === null ? original instanceof Date : !isJsonContainer(value))
      : !(typeof value === "string" || typeof value === "boolean" || Number.isFinite(value) || isOmitted);
  if (isLossy) {
    const kind = typeof original === "number" || original === undefined ? original : original.constructor?.name;
    throw new TypeError(`JSON cannot represent ${kind}${key && ` at key ${key}`}: use a string, a finite number, an array or a plain object`);
  }
  return value;
}

function isJsonContainer(value) {
  return Array.isArray(value) || Object.prototype.toString.call(value) === "[object Object]";
}

/** Parses JSON, but rejects the integers that JSON.parse would round, such as 64-bit ids. */
function parse(text) {
  let value;
  try {
    value = JSON.parse(text);
  } catch (error) {
    // The original message quotes the text, which may be secret.
    throw new SyntaxError(`malformed JSON${error.message.match(/ at position \d+/)?.[0] ?? ""}`);
  }
  if (/\d{16}/.test(text)) {
    const withoutStrings = text.replace(/\\./g, "").replace(/"[^"]*"/g, "");
    for (const [digits] of withoutStrings.matchAll(/(?<![\d.])\d{16,}(?![\d.eE])/g)) {
      const number = Number(digits);
      if (String(number) !== digits && !(Number.isFinite(number) && BigInt(number) === BigInt(digits))) {
        throw new RangeError(`an integer of ${digits.length} digits does not fit a JavaScript number: send it as a string`);
      }
    }
  }
  return value;
}
