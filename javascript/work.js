/** Decodes the calls that the instance sends. See Work in protos/worker.proto. */

import { PalmError } from "./error.js";
import { PartFailed } from "./functions.js";
import { numbers, read, text, Writer } from "./wire.js";

const NO_HEADERS = Object.freeze({});

/** A series of calls to one function. */
export class Work {
  function = "";
  number = 0;
  isConcurrent = false;
  #controller;
  #isCancelled = false;
  #isRequested = false;
  #payloads = [];
  #sequences = [];
  #jobSizes = [];
  #jobs = [];
  #leftMicros = [];
  #attempts = [];
  #callSizes = [];
  #tries = [];
  #parts = [];
  #arrivedAt = performance.now();
  /** The index of the next call, and of its first message. */
  #nextCall = 0;
  #nextMessage = 0;
  /** The job that was looked up last, and the index at which its messages end. */
  #jobIndex = -1;
  #jobEnd = 0;

  constructor(data) {
    for (const [field, value] of read(data)) {
      if (field === 1) this.function = text(value);
      else if (field === 2) this.#payloads.push(value);
      else if (field === 3) this.#sequences = numbers(value);
      else if (field === 4) this.#jobSizes = numbers(value);
      else if (field === 5) this.#jobs.push(decodeJob(value));
      else if (field === 6) this.#leftMicros = numbers(value);
      else if (field === 7) this.#attempts = numbers(value);
      else if (field === 9 && value) this.#payloads = this.#payloads.map(decodeJoined);
      else if (field === 10) this.#callSizes = numbers(value);
      else if (field === 11) this.#tries = numbers(value);
      else if (field === 12) this.#parts.push([...read(value)].flatMap(([, part]) => numbers(part)));
      else if (field === 13) this.number = value;
      else if (field === 14) this.isConcurrent = value !== 0;
    }
  }

  /** The signal that is aborted when the results are no longer needed. It is created lazily, because that is slow. */
  get signal() {
    this.#controller ??= new AbortController();
    this.#abortIfTold();
    return this.#controller.signal;
  }

  /** Whether the caller has asked the function to stop, and the function has taken the signal that says so. */
  get hasSeenRequest() {
    return this.#isRequested && this.#controller !== undefined;
  }

  requestStop() {
    this.#isRequested = true;
    this.#abortIfTold();
  }

  cancel() {
    this.#isCancelled = true;
    this.#abortIfTold();
  }

  throwIfCancelled() {
    if (this.#isCancelled) {
      this.signal.throwIfAborted();
    }
  }

  #abortIfTold() {
    if (this.#isCancelled || this.#isRequested) {
      this.#controller?.abort(new PalmError("JobCancelled", "the results are no longer needed", false));
    }
  }

  /** Returns the payloads of the next call, and the details of each of its messages. */
  nextCall() {
    const first = this.#nextMessage;
    this.#nextMessage += this.#callSizes[this.#nextCall++] ?? 1;
    const payloads = this.#payloads.slice(first, this.#nextMessage);
    return { payloads, details: payloads.map((_, i) => this.#details(first + i)) };
  }

  /** Encodes the MessageRef of the message with this index. */
  reference(index) {
    return new Writer().number(1, this.number).number(2, index).data();
  }

  #details(index) {
    while (index >= this.#jobEnd) {
      this.#jobEnd += this.#jobSizes[++this.#jobIndex];
    }
    return {
      index,
      job: this.#jobs[this.#jobIndex],
      sequence: this.#sequences[index],
      part: this.#parts[index] ?? [],
      attempt: this.#attempts[index] ?? 1,
      tries: this.#tries[index] ?? 1,
      deadlineAt: this.#leftMicros[index] ? this.#arrivedAt + (this.#leftMicros[index] - 1) / 1000 : undefined,
    };
  }
}

/** Decodes a payload that consists of several parts. A part without a result is undefined. */
function decodeJoined(data) {
  return [...read(data)].map(([, part]) => {
    const [[field, value] = []] = read(part);
    return field === 2 ? decodePartFailed(value) : value;
  });
}

function decodePartFailed(data) {
  const fields = { part: 0, reason: "", kind: "", text: "" };
  for (const [field, value] of read(data)) {
    if (field === 1) fields.part = value;
    else if (field === 2) fields.reason = text(value);
    else if (field === 3) fields.kind = text(value);
    else if (field === 4) fields.text = text(value);
  }
  return new PartFailed(fields);
}

function decodeJob(data) {
  const job = { client: "", number: 0, trace: new Uint8Array(), session: "", stage: 0, isStreamed: false, caller: "", id: "", overtimeMs: 0 };
  const texts = [];
  for (const [field, value] of read(data)) {
    if (field === 1) job.client = text(value);
    else if (field === 2) job.number = value;
    else if (field === 3) job.trace = value;
    else if (field === 4) job.session = text(value);
    else if (field === 5) job.stage = value;
    else if (field === 6) job.isStreamed = value !== 0;
    else if (field === 7) texts.push(value.toString());
    else if (field === 8) job.caller = text(value);
    else if (field === 9) job.id = value.toString();
    else if (field === 10) job.idOffset = value % 2 ? -(value + 1) / 2 : value / 2; // zigzag encoding
    else if (field === 11) job.task = value;
    else if (field === 12) job.progress = value;
    else if (field === 13) job.overtimeMs = value * 1000;
  }
  const pairs = texts.flatMap((name, i) => (i % 2 ? [] : [[name, texts[i + 1]]]));
  job.headers = pairs.length ? Object.freeze(Object.fromEntries(pairs)) : NO_HEADERS;
  return job;
}
