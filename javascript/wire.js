/** The subset of protobuf that protos/gateway.proto and protos/worker.proto use. Numbers must be below 2^53. */

const encoder = new TextEncoder();
const decoder = new TextDecoder();

/** Encodes one message. Zero numbers and empty strings are omitted. */
export class Writer {
  #parts = [];
  size = 0;

  number(field, value) {
    return value ? this.entry(field, value) : this;
  }

  /** Writes one element of a repeated field, even if it is 0. */
  entry(field, value) {
    return this.#add(varint(field * 8)).#add(varint(value));
  }

  text(field, value) {
    return value ? this.bytes(field, encoder.encode(value)) : this;
  }

  bytes(field, value) {
    return this.#add(varint(field * 8 + 2)).#add(varint(value.length)).#add(value);
  }

  /** Appends fields that are already encoded. */
  raw(data) {
    return this.#add(data);
  }

  #add(part) {
    this.#parts.push(part);
    this.size += part.length;
    return this;
  }

  data() {
    const data = new Uint8Array(this.size);
    let at = 0;
    for (const part of this.#parts) {
      data.set(part, at);
      at += part.length;
    }
    return data;
  }
}

export function varint(value) {
  const bytes = [];
  for (; value > 127; value = Math.floor(value / 128)) {
    bytes.push((value % 128) + 128);
  }
  return [...bytes, value];
}

/** Yields each field of a message as its field number and its value, which is a number or bytes. */
export function* read(data) {
  const at = { at: 0 };
  while (at.at < data.length) {
    const tag = number(data, at);
    const value = number(data, at);
    if (tag % 8 === 0) {
      yield [tag >>> 3, value];
    } else if (tag % 8 === 2) {
      at.at += value;
      yield [tag >>> 3, data.subarray(at.at - value, at.at)];
    } else {
      throw new Error(`wire type ${tag % 8} is not used`);
    }
  }
}

/** Decodes a packed repeated field. */
export function numbers(data) {
  const all = [];
  for (const at = { at: 0 }; at.at < data.length; ) {
    all.push(number(data, at));
  }
  return all;
}

export const text = (bytes) => decoder.decode(bytes);

function number(data, at) {
  let value = 0;
  for (let factor = 1; ; factor *= 128) {
    const byte = data[at.at++];
    value += (byte & 127) * factor;
    if (!(byte & 128)) {
      return value;
    }
  }
}
