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

  flag(field, value) {
    return this.number(field, value ? 1 : 0);
  }

  /** Writes a duration that is given in milliseconds, or nothing if it is undefined. */
  microseconds(field, milliseconds) {
    return this.number(field, Math.round((milliseconds ?? 0) * 1000));
  }

  /** Writes one element of a repeated field, even if it is 0. */
  entry(field, value) {
    return this.#add(varint(field * 8)).#add(varint(value));
  }

  text(field, value) {
    return value ? this.bytes(field, encoder.encode(value)) : this;
  }

  /** Writes a repeated field, including its empty strings. */
  texts(field, values) {
    values.forEach((value) => this.bytes(field, encoder.encode(value)));
    return this;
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
    let offset = 0;
    for (const part of this.#parts) {
      data.set(part, offset);
      offset += part.length;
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
  const cursor = { offset: 0 };
  while (cursor.offset < data.length) {
    const tag = readVarint(data, cursor);
    const value = readVarint(data, cursor);
    if (tag % 8 === 0) {
      yield [tag >>> 3, value];
    } else if (tag % 8 === 2) {
      cursor.offset += value;
      yield [tag >>> 3, data.subarray(cursor.offset - value, cursor.offset)];
    } else {
      throw new Error(`wire type ${tag % 8} is not supported`);
    }
  }
}

/** Decodes a packed repeated field. */
export function numbers(data) {
  const all = [];
  for (const cursor = { offset: 0 }; cursor.offset < data.length; ) {
    all.push(readVarint(data, cursor));
  }
  return all;
}

export const text = (bytes) => decoder.decode(bytes);

function readVarint(data, cursor) {
  let value = 0;
  for (let factor = 1; ; factor *= 128) {
    const byte = data[cursor.offset++];
    value += (byte & 127) * factor;
    if (!(byte & 128)) {
      return value;
    }
  }
}
