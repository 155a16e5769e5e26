/** Matches a function's requests to other servers and to the store with their answers. See Ask in protos/worker.proto. */

import { PalmError } from "./error.js";
import { read, text } from "./wire.js";

export const [CALL, GET, SET, APPEND, DELETE, LIST, DROP, NOW, CHANGES, COMPARE_AND_SET, INCREMENT] = [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10];

export class Requests {
  #pending = new Map();
  #lastNumber = 0;
  #write;

  /** `write` sends an encoded request to the instance. */
  constructor(write) {
    this.#write = write;
  }

  /** Numbers and sends a request, and resolves to its answer. */
  send(request) {
    const number = ++this.#lastNumber;
    return new Promise((resolve, reject) => {
      this.#pending.set(number, { resolve, reject });
      this.#write(request.number(1, number));
    });
  }

  onAnswer(data) {
    const answer = { number: 0, values: [], count: 0, changes: [] };
    for (const [field, value] of read(data)) {
      if (field === 1) answer.number = value;
      else if (field === 2) answer.values.push(value);
      else if (field === 3) answer.count = value;
      else if (field === 4 && value.length) answer.error = PalmError.read(value);
      else if (field === 5) answer.version = decodeVersion(value);
      else if (field === 6) answer.changes.push(decodeChange(value));
    }
    const { resolve, reject } = this.#pending.get(answer.number);
    this.#pending.delete(answer.number);
    if (answer.error) {
      reject(answer.error);
    } else {
      resolve(answer);
    }
  }
}

function decodeVersion(data) {
  const fields = new Map(read(data));
  return { epoch: fields.get(1) ?? 0, number: fields.get(2) ?? 0 };
}

function decodeChange(data) {
  const change = { kind: "", key: "", value: new Uint8Array() };
  for (const [field, value] of read(data)) {
    if (field === 1) change.kind = text(value);
    else if (field === 2) change.key = text(value);
    else if (field === 3) change.value = value;
    else if (field === 4) change.version = decodeVersion(value);
  }
  return change;
}
