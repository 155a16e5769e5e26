/** This process's end of the worker protocol (protos/worker.proto). */

import { openSync, readSync, writeSync } from "node:fs";
import { connect } from "node:net";
import { Worker } from "node:worker_threads";
import { frameReader, framed } from "./frames.js";
import { callFunction } from "./functions.js";
import { Message } from "./message.js";
import { oldPeerRefusal } from "./release.js";
import { Requests } from "./requests.js";
import { read, text, Writer } from "./wire.js";
import { Work } from "./work.js";

/** The environment variable with the path of the instance's socket. */
export const SOCKET_VARIABLE = "PALM_WORKER";

/** The fields of FromWorker and ToWorker. The protocol calls OUTCOMES_READY Ring, REQUEST Ask, and SETTINGS Birth. */
const [OFFERS, READY, OUTCOMES_READY, FAILED, REQUEST, LOGGED, YIELDED, FINISHED, PROGRESS] = [1, 2, 3, 4, 6, 7, 8, 9, 10];
const [SETTINGS, WORK, END, ANSWER, CANCEL] = [1, 2, 3, 4, 5];

/** The instance is notified of new outcomes when they reach this size, or after this interval. */
const MAX_PENDING_BYTES = 32 << 10;
const NOTIFY_INTERVAL_MS = 1;

/** The oldest revision of the protocol that this library works with. */
const MIN_REVISION = 2;

export class WorkerProcess {
  /** The settings that the instance sends at startup. */
  settings = { db: undefined, revision: 0, maxResults: Infinity, maxResultsBytes: Infinity, progressPauseMs: 0 };
  requests = new Requests((request) => this.#send(REQUEST, request));
  #functions;
  #options;
  #path = process.env[SOCKET_VARIABLE];
  #socket = connect(this.#path);
  /** All unfinished work, by its number. */
  #unfinished = new Map();
  /** The FIFO from which one byte is read before each call, to claim it. */
  #claimPipe;
  #claimByte = new Uint8Array(1);
  /** The FIFO for outcomes, the bytes written since the last notification, and the time of that notification. */
  #outcomePipe;
  #pendingBytes = 0;
  #notifiedAt = 0;
  /** The functions that encode the progress that has not been sent, by their task's job, and the time before which none is. */
  #unsentProgress = new Map();
  #progressAt = 0;

  constructor(functions, options) {
    this.#functions = functions;
    this.#options = options;
    this.#socket.on("error", () => {}); // `close` follows
    this.#socket.on("close", () => process.exit(1)); // the instance has exited
    this.#socket.on("data", frameReader((frame) => this.#onFrame(frame)));
  }

  offer(offers) {
    this.#send(OFFERS, offers);
  }

  reportFailure(reason) {
    this.#send(FAILED, new Writer().text(1, reason));
  }

  sendLog(record) {
    this.#send(LOGGED, record);
  }

  /** Sends a task's progress at once, unless it has just sent a value. A busy loop runs no timers, so this reads the clock too. */
  sendProgress(job, report) {
    const waitMs = this.#progressAt - performance.now();
    if (waitMs > 0 && !this.#unsentProgress.size) {
      setTimeout(() => this.flushProgress(), waitMs).unref();
    }
    this.#unsentProgress.set(job, report);
    if (waitMs <= 0) this.flushProgress();
  }

  /** Tells the instance that a function continues from its checkpoint, so that its increments are counted from there. */
  sendProgressRead(report) {
    this.#send(PROGRESS, report.flag(4, true));
  }

  flushProgress() {
    for (const [job, report] of this.#unsentProgress) {
      this.#send(PROGRESS, report());
      this.#unsentProgress.delete(job);
      this.#progressAt = performance.now() + this.settings.progressPauseMs;
    }
  }

  /** Streams a result. Resolves on the next turn of the event loop, so that even a busy generator can be cancelled. */
  sendResult(yielded) {
    this.#send(YIELDED, yielded);
    return new Promise((resolve) => setImmediate(resolve));
  }

  #send(field, message) {
    this.#socket.write(framed(new Writer().bytes(field, message.data()).data()));
  }

  #onFrame(frame) {
    for (const [field, value] of read(frame)) {
      if (field === SETTINGS) this.#onSettings(value);
      else if (field === WORK) this.#run(new Work(value));
      else if (field === END) this.#shutDown();
      else if (field === ANSWER) this.requests.onAnswer(value);
      else if (field === CANCEL) this.#onCancel(new Map(read(value)));
    }
  }

  #onCancel(fields) {
    this.#unfinished.get(fields.get(1))?.cancel();
    this.#unfinished.get(fields.get(3))?.requestStop();
  }

  #onSettings(data) {
    for (const [field, value] of read(data)) {
      if (field === 5) this.settings.db = text(value);
      else if (field === 6) this.settings.revision = value;
      else if (field === 7) this.settings.maxResults = value;
      else if (field === 8) this.settings.maxResultsBytes = value;
      else if (field === 9) this.settings.progressPauseMs = value / 1000;
    }
    const watchdog = new Worker(new URL("watchdog.js", import.meta.url), { workerData: this.#path });
    watchdog.on("message", () => this.#start());
  }

  async #start() {
    this.#claimPipe = openSync(`${this.#path}.turns`);
    this.#outcomePipe = openSync(`${this.#path}.ended`, "w");
    if (this.settings.revision < MIN_REVISION) {
      this.#failToStart(oldPeerRefusal("`palm run`"));
      return;
    }
    try {
      await this.#options.start?.({ db: this.settings.db });
      this.#send(READY, new Writer().flag(2, true));
    } catch (error) {
      this.#failToStart(`start threw ${error}`);
    }
  }

  #failToStart(reason) {
    this.reportFailure(reason);
    this.#socket.end(() => process.exit(1));
  }

  async #run(work) {
    this.#unfinished.set(work.number, work);
    await (work.isConcurrent ? this.#runConcurrentCall(work) : this.#runSerialCalls(work));
    this.#unfinished.delete(work.number);
  }

  async #runConcurrentCall(work) {
    const startedAt = performance.now();
    const outcomes = await this.#callNext(work);
    this.flushProgress();
    const tookNs = Math.round((performance.now() - startedAt) * 1e6);
    this.#send(FINISHED, new Writer().number(1, work.number).bytes(2, outcomes).number(3, tookNs));
  }

  async #runSerialCalls(work) {
    this.#notifiedAt = performance.now();
    while (this.#claimCall()) {
      const outcomes = await this.#callNext(work);
      this.flushProgress();
      this.#writeOutcomes(outcomes);
      if (performance.now() - this.#notifiedAt > NOTIFY_INTERVAL_MS) {
        this.#notify();
      }
    }
    this.#notify({ isWorkFinished: true });
  }

  #callNext(work) {
    const { payloads, details } = work.nextCall();
    const messages = details.map((detail) => new Message(this, work, detail));
    const call = { worker: this, work, kind: this.#options.kind, payloads, messages, details, first: details[0] };
    return callFunction(this.#functions[work.function], call);
  }

  #claimCall() {
    readSync(this.#claimPipe, this.#claimByte);
    return this.#claimByte[0] === 1;
  }

  /** Writes synchronously, because the next call may crash this process. */
  #writeOutcomes(outcomes) {
    const frame = framed(outcomes);
    if (this.#pendingBytes + frame.length > MAX_PENDING_BYTES) {
      this.#notify({ isNextOutcomeLarge: frame.length > MAX_PENDING_BYTES });
    }
    this.#pendingBytes += frame.length;
    for (let offset = 0; offset < frame.length; ) {
      offset += writeSync(this.#outcomePipe, frame, offset);
    }
  }

  /** Tells the instance that there are outcomes to read. See Ring in protos/worker.proto. */
  #notify({ isWorkFinished = false, isNextOutcomeLarge = false } = {}) {
    const now = performance.now();
    const tookNs = Math.round((now - this.#notifiedAt) * 1e6);
    this.#send(OUTCOMES_READY, new Writer().flag(1, isWorkFinished).number(2, tookNs).flag(3, isNextOutcomeLarge));
    this.#pendingBytes = 0;
    this.#notifiedAt = now;
  }

  async #shutDown() {
    try {
      await this.#options.close?.();
    } catch (error) {
      console.error(error); // an exception must not prevent the exit
    }
    process.exit(0);
  }
}
