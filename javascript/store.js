/** The key-value store of a server, for use in its functions. server.d.ts documents the operations. */

import { PalmError } from "./error.js";
import { APPEND, CHANGES, COMPARE_AND_SET, DELETE, DROP, GET, INCREMENT, LIST, NOW, SET } from "./requests.js";
import { text, Writer } from "./wire.js";

export class Store {
  #send;
  #session;
  #sessionTtlMs;

  /** `send` sends a request on behalf of the current message, and resolves to its answer. */
  constructor(send, session = "", sessionTtlMs = 0) {
    this.#send = send;
    this.#session = session;
    this.#sessionTtlMs = sessionTtlMs;
  }

  session(name, { ttlMs } = {}) {
    return new Store(this.#send, name, checkTtl(ttlMs));
  }

  async get(key) {
    return (await this.#request(GET, key)).values[0];
  }

  async put(key, value, options) {
    if (!key) { // the instance would generate a key
      throw new PalmError("StoreRefused", "a key must be 1 to 512 bytes of text, but this one is empty", true);
    }
    await this.set(value, key, options);
  }

  putIfAbsent(key, value, options) {
    return this.compareAndSet(key, undefined, value, options);
  }

  async compareAndSet(key, expected, value, { ttlMs } = {}) {
    return (await this.#request(COMPARE_AND_SET, key, { value, expected, ttlMs })).count > 0;
  }

  async increment(key, amount = 1, { ttlMs } = {}) {
    if (typeof amount !== "bigint" && !Number.isSafeInteger(amount)) {
      throw new TypeError(`the amount to add to ${key} is ${amount}; it must be a safe integer or a bigint`);
    }
    const total = text((await this.#request(INCREMENT, key, { value: String(amount), ttlMs })).values[0]);
    if (typeof amount === "bigint") {
      return BigInt(total);
    }
    if (!Number.isSafeInteger(Number(total))) {
      throw new RangeError(`${key} was incremented to ${total}, which does not fit a JavaScript number: pass the amount as a bigint`);
    }
    return Number(total);
  }

  async set(value, key = "", { ttlMs } = {}) {
    return text((await this.#request(SET, key, { value, ttlMs })).values[0]);
  }

  async append(value, key) {
    return (await this.#request(APPEND, key, { value })).count;
  }

  async delete(key) {
    return (await this.#request(DELETE, key)).count > 0;
  }

  async list(prefix = "") {
    return (await this.#request(LIST, prefix)).values.map(text);
  }

  async now() {
    return (await this.#request(NOW, "")).version;
  }

  async *watch(prefix = "", { after, timeoutMs = Infinity } = {}) {
    let version = after ?? (await this.now());
    for (let began = performance.now(); ; ) {
      if (performance.now() - began >= timeoutMs) {
        throw new PalmError("WaitTimeout", `no key with the prefix '${prefix}' changed within ${timeoutMs} ms`, true);
      }
      const answer = await this.#request(CHANGES, prefix, { after: version });
      version = answer.version;
      for (const change of answer.changes) {
        yield change;
        began = performance.now();
      }
    }
  }

  async drop() {
    return (await this.#request(DROP, "")).count;
  }

  #request(operation, key, { value = "", expected, ttlMs, after } = {}) {
    const request = new Writer().number(2, operation).text(3, key).bytes(4, Buffer.from(value)).text(5, this.#session);
    if (after) {
      request.bytes(9, new Writer().number(1, after.epoch).number(2, after.number).data());
    }
    if (expected !== undefined && expected !== null) {
      request.bytes(11, Buffer.from(expected));
    }
    request.number(12, checkTtl(ttlMs)).number(13, this.#sessionTtlMs);
    return this.#send(request);
  }
}

/** Returns a ttl in whole milliseconds, or 0 for none. */
function checkTtl(ttlMs) {
  if (ttlMs !== undefined && !(typeof ttlMs === "number" && ttlMs > 0 && ttlMs <= Number.MAX_SAFE_INTEGER)) {
    throw new RangeError(`ttlMs is ${ttlMs}; it must be a positive number, or undefined for no expiry`);
  }
  return Math.ceil(ttlMs ?? 0);
}
