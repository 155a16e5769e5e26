/** Background tasks, through the gateway's HTTP routes. See palm.d.ts. */

import { errorOfProblem, PalmError } from "./error.js";
import { encode, encodeHeaders, resultDecoderFor } from "./payloads.js";
import { oldPeerRefusal } from "./release.js";

const TIMEOUT_MS = 60_000;
/** A long wait is split into requests of this length, which stay within the usual timeouts of proxies. */
const MAX_WAIT_MS = 20_000;
const CONFLICT = 409;

export async function enqueue(gateways, route, body, options) {
  const { id = await randomId(), delayMs, at, expiresMs, expiresAt, key, limit, keyRate, ordered, unique, after = [], keepMs, priority, trace, headers, ...unknown } = options;
  if (Object.keys(unknown).length) { // a task with a misspelt option would start at once
    throw new PalmError("BadRequest", `enqueue has no option ${Object.keys(unknown).join(" or ")}`, true);
  }
  if (expiresMs !== undefined && expiresAt !== undefined) {
    throw new PalmError("BadRequest", "the task has both expiresMs and expiresAt; set only one of them", true);
  }
  if (limit != null && key == null) {
    throw new PalmError("BadRequest", "limit needs a key, because it counts the running tasks with that key", true);
  }
  // With an id, the request can be repeated at another gateway without storing a second task.
  const task = new PalmTask(gateways, id);
  const parameters = { id: task.id, delay: seconds(delayMs), at: at?.toISOString(), key, limit, key_rate: keyRate, ordered, unique, keep: seconds(keepMs) };
  const query = [
    ...Object.entries({ ...parameters, expires: expiresAt?.toISOString() ?? seconds(expiresMs) }),
    ...[after].flat().map((parent) => ["after", parent.id ?? parent]),
  ].flatMap(([name, value]) => (value === undefined || value === null ? [] : `${name}=${encodeURIComponent(value)}`));
  const path = () => `enqueue/${encodeURIComponent(route)}?${query.join("&")}`;
  const response = await gateways.send("POST", path, { headers: httpHeaders(headers, priority, trace), body, timeoutMs: TIMEOUT_MS });
  const { id: storedId = task.id, warning } = response.json();
  if (warning) {
    console.warn(`palm: ${warning}`);
  }
  return new PalmTask(gateways, storedId); // with `unique`, it may be another task
}

export class PalmTask {
  #gateways;
  #path;

  constructor(gateways, id) {
    if (!(typeof id === "string" || Number.isSafeInteger(id)) || ["", ".", ".."].includes(id)) {
      throw new PalmError("BadRequest", `the task id '${id}' cannot be part of a URL: choose another string`, true);
    }
    this.id = String(id);
    this.#gateways = gateways;
    this.#path = `tasks/${encodeURIComponent(id)}`;
  }

  async state() {
    return (await this.info()).state;
  }

  async info() {
    const task = (await this.#request("GET", "")).json();
    const times = ["enqueued", "due", "started", "finished", "expires"]
      .filter((name) => task[`${name}_at`] !== null)
      .map((name) => [`${name}At`, new Date(task[`${name}_at`] * 1000)]);
    const { id, state, route, priority, attempts } = task;
    const error = task.error ? errorOfProblem(task.error) : undefined;
    const optional = ["stage", "limit", "progress"].filter((name) => task[name] != null).map((name) => [name, task[name]]);
    return { id, state, route, priority, key: task.key ?? undefined, ...Object.fromEntries([...times, ...optional]), attempts, error };
  }

  async result(options = {}) {
    const decode = resultDecoderFor(options.returns);
    const results = await this.#awaitResults(options);
    if (results.length > 1) {
      throw new PalmError("MessageFailed", `task '${this.id}' has ${results.length} results: use results() to get them all`, true);
    }
    return results[0] && decode(results[0]);
  }

  async results(options = {}) {
    const decode = resultDecoderFor(options.returns);
    return (await this.#awaitResults(options)).map(decode);
  }

  async cancel() {
    if ((await this.info()).finishedAt) { // the gateway reports success for a task that was cancelled before
      return false;
    }
    const response = await this.#request("POST", "/cancel");
    if (response.status === CONFLICT) {
      return false;
    }
    response.check();
    return true;
  }

  async replay({ resume = true, safe = true, ...unknown } = {}) {
    if (Object.keys(unknown).length) {
      throw new PalmError("BadRequest", `replay has no option ${Object.keys(unknown).join(" or ")}`, true);
    }
    const query = resume === true && safe === true ? "" : `?${new URLSearchParams({ resume, safe })}`;
    const { warning } = (await this.#request("POST", `/replay${query}`, { isIdempotent: false })).json();
    if (warning) {
      console.warn(`palm: ${warning}`);
    }
  }

  async #awaitResults({ timeoutMs = TIMEOUT_MS, signal }) {
    const endsAt = performance.now() + timeoutMs;
    const leftMs = () => Math.max(0, Math.ceil(endsAt - performance.now()));
    const path = () => `${this.#path}?wait=${seconds(Math.min(MAX_WAIT_MS, leftMs()))}`;
    while (true) {
      const task = (await this.#gateways.send("GET", path, { timeoutMs: leftMs(), signal })).json();
      if (task.error) {
        throw errorOfProblem(task.error);
      }
      if (task.finished_at !== null) {
        return task.results?.map(decodeInline) ?? this.#fetchResults(task.result_sizes, signal);
      }
      if (!leftMs()) {
        throw new PalmError("WaitTimeout", `task '${this.id}' has not finished: ${task.detail}`, false);
      }
    }
  }

  /** Reads large results, which the gateway joins with newlines. */
  async #fetchResults(sizes, signal) {
    if (!sizes) {
      throw new PalmError("BadRequest", oldPeerRefusal("the gateway"), false);
    }
    const { body } = (await this.#request("GET", "/result", { signal })).check();
    let offset = 0;
    return sizes.map((size) => body.subarray(offset, (offset += size + 1) - 1));
  }

  #request(method, suffix, options) {
    return this.#gateways.send(method, () => this.#path + suffix, { timeoutMs: TIMEOUT_MS, ...options });
  }
}

function httpHeaders(headers, priority, trace) {
  const all = new Headers();
  const texts = encodeHeaders(headers);
  for (let i = 0; i < texts.length; i += 2) {
    if (/[^ -~]/.test(texts[i + 1])) {
      throw new PalmError("BadRequest", `the value of the header ${texts[i]} must be printable ASCII`, true);
    }
    all.set(texts[i], texts[i + 1]);
  }
  if (priority !== undefined) {
    all.set("Palm-Priority", priority);
  }
  if (trace !== undefined) {
    if (trace.length !== 16) {
      throw new PalmError("BadRequest", `the trace id has ${trace.length} bytes; it must have 16`, true);
    }
    all.set("traceparent", `00-${hex(trace)}-0000000000000001-00`);
  }
  return all;
}

function decodeInline({ text, base64 }) {
  return text === undefined ? Uint8Array.from(atob(base64), (character) => character.charCodeAt(0)) : encode(text);
}

function seconds(milliseconds) {
  return milliseconds === undefined ? undefined : milliseconds / 1000;
}

function hex(bytes) {
  return Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join("");
}

/** Node 18 has no global `crypto`. */
async function randomId() {
  const source = globalThis.crypto ?? (await import("node:crypto")).webcrypto;
  return hex(source.getRandomValues(new Uint8Array(16)));
}
