/** The last argument of a server's function: its message's metadata, and access to the cluster. See server.d.ts. */

import { PalmError } from "./error.js";
import { checkAffinity, encode, encodeHeaders, encodeJson, resultDecoderFor } from "./payloads.js";
import { CALL } from "./requests.js";
import { Store } from "./store.js";
import { Writer } from "./wire.js";

const LEVELS = { debug: 10, info: 20, warning: 30, error: 40 };
const MAX_PROGRESS_BYTES = 4096;

/** The methods are getters, so that they still work after destructuring, as in `(payload, { log }) => ...`. */
export class Message {
  #worker;
  #work;
  #details;
  #hasUsedProgress = false;

  constructor(worker, work, details) {
    this.#worker = worker;
    this.#work = work;
    this.#details = details;
    const { job, deadlineAt } = details;
    this.client = job.client;
    this.job = job.number;
    this.sequence = details.sequence;
    this.part = details.part;
    this.stage = job.stage;
    this.attempt = details.attempt;
    this.tries = details.tries;
    this.leftMs = deadlineAt === undefined ? undefined : deadlineAt - job.overtimeMs - performance.now();
    this.trace = job.trace;
    this.session = job.session;
    this.headers = job.headers;
    this.caller = job.caller;
  }

  get id() {
    const { job, sequence, part } = this.#details;
    const whole = job.idOffset === undefined ? job.id || `${job.client}/${job.number}/${sequence}` : `${job.id}${sequence + job.idOffset}`;
    return part.length ? `${whole}#${part.join(".")}` : whole;
  }

  get signal() {
    return this.#work.signal;
  }

  get store() {
    return new Store((request) => {
      this.#worker.flushProgress(); // a checkpoint must not include the increments that follow it
      return this.#request(request);
    });
  }

  get call() {
    return async (route, payload, { returns, timeoutMs, headers, affinity } = {}) => {
      const decode = resultDecoderFor(returns);
      const request = new Writer().number(2, CALL).text(3, route).bytes(4, encode(payload)).microseconds(6, timeoutMs);
      request.text(15, checkAffinity(affinity));
      const answer = await this.#request(request.texts(14, encodeHeaders(headers)));
      const isNone = answer.count > 0 && (returns ?? "bytes") !== "bytes";
      return isNone ? undefined : decode(answer.values[0]);
    };
  }

  get progress() {
    const { progress } = this.#details.job; // each task has a job of its own
    if (progress && !this.#hasUsedProgress) {
      this.#hasUsedProgress = true;
      this.#worker.sendProgressRead(this.#progressReport());
    }
    return progress && JSON.parse(new TextDecoder().decode(progress));
  }

  get setProgress() {
    return (value) => {
      const { job } = this.#details;
      if (!job.task) return;
      const json = encodeJson(value ?? null);
      if (json.length > MAX_PROGRESS_BYTES) {
        throw new PalmError("BadRequest", `the progress has ${json.length} bytes of JSON, but the limit is ${MAX_PROGRESS_BYTES}`, true);
      }
      job.progress = json;
      this.#hasUsedProgress = true;
      this.#worker.sendProgress(job, () => this.#progressReport());
    };
  }

  #progressReport() {
    const { job, index } = this.#details;
    return new Writer().bytes(1, job.task).bytes(2, job.progress).bytes(3, this.#work.reference(index));
  }

  get log() {
    return (line, level = "info") => this.#log(line, level, "");
  }

  get mark() {
    return (name) => this.#log(`mark ${name}`, "info", name);
  }

  #log(line, level, mark) {
    const record = new Writer().number(1, LEVELS[level]).text(2, String(line)).text(3, this.client).number(4, this.job);
    this.#worker.sendLog(record.number(5, this.sequence).bytes(6, this.trace).text(7, mark));
  }

  /** Sends a request on behalf of this message, and resolves to its answer. */
  async #request(request) {
    return this.#worker.requests.send(request.bytes(10, this.#work.reference(this.#details.index)));
  }
}
