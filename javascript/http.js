/** Sends HTTP requests to one of several gateways, and fails over to the next if that one does not answer. */

import { errorOfProblem, PalmError } from "./error.js";
import { text } from "./wire.js";

/** How long a gateway has to answer. It exceeds the longest wait that a request asks for. */
const ATTEMPT_TIMEOUT_MS = 30_000;
/** How long an attempt may outlast the caller's timeout, because the gateway's own answer is more informative. */
const GRACE_MS = 5_000;
const RETRY_DELAY_MS = 100;
/** Node's codes for a request that was never sent. */
const NOT_SENT = ["ECONNREFUSED", "ENOTFOUND", "EAI_AGAIN", "UND_ERR_CONNECT_TIMEOUT"];

export class GatewayHttp {
  #urls;
  #token;
  /** The index of the gateway that answered last. */
  #preferred = 0;
  #pending = new Set();
  #isClosed = false;

  constructor(urls, token) {
    this.#urls = urls;
    this.#token = token;
  }

  /**
   * Sends a request, to each gateway at least once if necessary, and then until the timeout. `path` is a function,
   * which is called for each attempt. A request that is not idempotent is repeated only if it cannot have arrived.
   */
  async send(method, path, { headers, body, timeoutMs, signal, isIdempotent = true }) {
    const endsAt = performance.now() + timeoutMs;
    const allHeaders = new Headers(headers);
    if (this.#token) {
      allHeaders.set("Authorization", `Bearer ${this.#token}`);
    }
    for (let attempt = 0, first = this.#preferred; ; attempt++) {
      this.#throwIfStopped(signal, attempt === 0);
      const index = (first + attempt) % this.#urls.length;
      const url = this.#urls[index];
      const request = new Request(`${url.replace(/^ws/, "http").replace(/\/*$/, "/")}${path()}`, { method, headers: allHeaders, body });
      let problem;
      let mayHaveArrived = true;
      try {
        const limitMs = Math.min(ATTEMPT_TIMEOUT_MS, Math.max(0, endsAt - performance.now()) + GRACE_MS);
        const response = await this.#exchange(url, request, limitMs, signal);
        if (!response.isUnavailable()) {
          this.#preferred = index;
          return response;
        }
        problem = `HTTP ${response.status}`;
      } catch (error) {
        this.#throwIfStopped(signal, false);
        problem = error.cause?.message || error.message;
        mayHaveArrived = !NOT_SENT.includes(error.cause?.code);
      }
      if (mayHaveArrived && !isIdempotent) {
        throw new PalmError("FateUnknown", `the gateway was lost during the request, which may have taken effect: ${url}: ${problem}`, false);
      }
      if (attempt + 1 >= this.#urls.length) {
        if (performance.now() >= endsAt) {
          throw new PalmError("WaitTimeout", `no gateway answers: ${url}: ${problem}`, false);
        }
        await new Promise((resolve) => setTimeout(resolve, RETRY_DELAY_MS));
      }
    }
  }

  /** Fails the requests in progress, and all later ones. */
  close() {
    this.#isClosed = true;
    this.#pending.forEach((abort) => abort());
  }

  #throwIfStopped(signal, definite) {
    signal?.throwIfAborted();
    if (this.#isClosed) {
      throw new PalmError("ClientClosed", "the client is closed: create a new one", definite);
    }
  }

  async #exchange(url, request, limitMs, signal) {
    const controller = new AbortController();
    const abort = () => controller.abort(new Error("the gateway does not respond"));
    const timer = setTimeout(abort, limitMs);
    this.#pending.add(abort);
    signal?.addEventListener("abort", abort);
    try {
      const response = await fetch(request, { signal: controller.signal });
      return new GatewayResponse(url, response.status, new Uint8Array(await response.arrayBuffer()));
    } finally {
      clearTimeout(timer);
      this.#pending.delete(abort);
      signal?.removeEventListener("abort", abort);
    }
  }
}

class GatewayResponse {
  constructor(url, status, body) {
    this.url = url;
    this.status = status;
    this.body = body;
  }

  /** Throws the error that the response reports, if any. */
  check() {
    if (this.status < 300) {
      return this;
    }
    const problem = this.#parse();
    if (problem.error && problem.definite !== undefined) {
      throw errorOfProblem(problem);
    }
    const name = this.status === 401 || this.status === 403 ? "AuthRefused" : "BadRequest";
    throw new PalmError(name, `${this.url}: ${problem.detail ?? "this is not a gateway that has tasks"} (HTTP ${this.status})`, this.status < 500);
  }

  json() {
    const task = this.check().#parse();
    if (task.id === undefined) {
      throw new PalmError("BadRequest", `${this.url} is not a gateway: its response does not describe a task`, false);
    }
    return task;
  }

  /** Returns whether the gateway is shutting down, or a proxy cannot reach it. */
  isUnavailable() {
    return this.status >= 502 && this.status <= 504 && [undefined, "JobCancelled", "ClientClosed"].includes(this.#parse().error);
  }

  #parse() {
    try {
      return JSON.parse(text(this.body)) ?? {};
    } catch {
      return {};
    }
  }
}
