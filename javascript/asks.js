/** Requests that a running function makes: calls to other servers, and operations on its own store. */

import { PalmError } from "./error.js";
import { encode, resultDecoderFor } from "./payloads.js";
import { read, text, Writer } from "./wire.js";

const [CALL, GET, SET, APPEND, DELETE, LIST, DROP, NOW, CHANGES] = [0, 1, 2, 3, 4, 5, 6, 7, 8];
const EMPTY = new Uint8Array();

export class Asks {
  #open = new Map();
  #last = 0;

  constructor(say) {
    this.say = say;
  }

  ask(message, op, key, value = EMPTY, { session = "", timeoutMs = 0, after } = {}) {
    const number = ++this.#last;
    const ask = new Writer().number(1, number).number(2, op).text(3, key).bytes(4, Buffer.from(value)).text(5, session);
    const left = message.endsAt === undefined ? 0 : Math.round(Math.max(0, message.endsAt - performance.now()) * 1000) + 1;
    ask.number(6, Math.round(timeoutMs * 1000)).number(7, left).bytes(8, message.trace);
    if (after) {
      ask.bytes(9, new Writer().number(1, after.epoch).number(2, after.number).data());
    }
    return new Promise((resolve, reject) => {
      this.#open.set(number, { resolve, reject });
      this.say(6, ask);
    });
  }

  hear(word) {
    const answer = { number: 0, values: [], count: 0, changes: [] };
    for (const [field, value] of read(word)) {
      if (field === 1) answer.number = value;
      else if (field === 2) answer.values.push(value);
      else if (field === 3) answer.count = value;
      else if (field === 4 && value.length) answer.error = PalmError.read(value);
      else if (field === 5) answer.version = version(value);
      else if (field === 6) answer.changes.push(change(value));
    }
    const { resolve, reject } = this.#open.get(answer.number);
    this.#open.delete(answer.number);
    if (answer.error) {
      reject(answer.error);
    } else {
      resolve(answer);
    }
  }
}

function version(word) {
  const version = { epoch: 0, number: 0 };
  for (const [field, value] of read(word)) {
    version[field === 1 ? "epoch" : "number"] = value;
  }
  return version;
}

function change(word) {
  const change = { kind: "", key: "", value: EMPTY };
  for (const [field, value] of read(word)) {
    if (field === 1) change.kind = text(value);
    else if (field === 2) change.key = text(value);
    else if (field === 3) change.value = value;
    else if (field === 4) change.version = version(value);
  }
  return change;
}

const LEVELS = { debug: 10, info: 20, warning: 30, error: 40 };

/** Metadata of the message that a function is handling. */
export class Message {
  #asks;

  constructor(asks, known) {
    this.#asks = asks;
    Object.assign(this, known);
    Object.defineProperty(this, "endsAt", { value: this.leftMs === undefined ? undefined : performance.now() + this.leftMs });
  }

  async call(route, payload, options) {
    const decode = resultDecoderFor(options?.returns);
    return decode((await this.#asks.ask(this, CALL, route, encode(payload), options)).values[0]);
  }

  log(line, level = "info", mark = "") {
    const logged = new Writer().number(1, LEVELS[level]).text(2, String(line)).text(3, this.client).number(4, this.job);
    this.#asks.say(7, logged.number(5, this.sequence).bytes(6, this.trace).text(7, mark));
  }

  mark(name) {
    this.log(`mark ${name}`, "info", name);
  }

  get store() {
    return new Store((...asked) => this.#asks.ask(this, ...asked));
  }
}

class Store {
  #ask;
  #session;

  constructor(ask, session = "") {
    this.#ask = (op, key, value, after) => ask(op, key, value, { session, after });
    this.#session = (name) => new Store(ask, name);
  }

  session(name) {
    return this.#session(name);
  }

  async get(key) {
    return (await this.#ask(GET, key)).values[0];
  }

  async put(key, value) {
    await this.set(value, key);
  }

  async set(value, key = "") {
    return text((await this.#ask(SET, key, value)).values[0]);
  }

  async append(value, key) {
    return (await this.#ask(APPEND, key, value)).count;
  }

  async delete(key) {
    return (await this.#ask(DELETE, key)).count > 0;
  }

  async list(prefix = "") {
    return (await this.#ask(LIST, prefix)).values.map(text);
  }

  async now() {
    return (await this.#ask(NOW, "")).version;
  }

  async *watch(prefix = "", { after, timeoutMs = Infinity } = {}) {
    let version = after ?? (await this.now());
    for (let began = performance.now(); ; ) {
      if (performance.now() - began >= timeoutMs) {
        throw new PalmError("WaitTimeout", `no change of keys with '${prefix}' within ${timeoutMs} ms`, true);
      }
      const answer = await this.#ask(CHANGES, prefix, EMPTY, version);
      version = answer.version;
      for (const change of answer.changes) {
        yield change;
        began = performance.now();
      }
    }
  }

  async drop() {
    return (await this.#ask(DROP, "")).count;
  }
}
