/** A client that calls a PALM cluster's functions through its gateways (`palm gateway`). See docs/languages.md. */

import { PalmError } from "./error.js";
import { Gateways } from "./gateways.js";
import { PalmJob } from "./job.js";
import { encode, resultDecoderFor } from "./payloads.js";
import { Writer } from "./wire.js";

export { PalmError, PalmJob };

const MAX_PAYLOAD_BYTES = 32 << 20;
const DEFAULT_TIMEOUT_MS = 60_000;

export class PalmClient {
  #gateways;

  constructor(urls = [], { token = "" } = {}) {
    const named = [urls].flat();
    this.#gateways = new Gateways(named.length ? named : ["http://127.0.0.1:8080/"], token);
  }

  async call(route, payload, options = {}) {
    const decode = resultDecoderFor(options.returns);
    return decode(await this.#send(route, payload, options));
  }

  #send(route, payload, options) {
    return new Promise((resolve, reject) => {
      const call = new Call(described(route, options).number(2, 1), bytes(payload), resolve, reject);
      const cancel = () => {
        call.fail(options.signal.reason);
        this.#gateways.leave(call);
      };
      options.signal?.throwIfAborted();
      this.#gateways.open(call);
      // Let the gateway's timeout fire first, because its error is more informative.
      const patience = setTimeout(() => {
        call.fail(new PalmError("WaitTimeout", `no gateway answers: ${this.#gateways.trouble}`, false));
        this.#gateways.leave(call);
      }, (options.timeoutMs ?? DEFAULT_TIMEOUT_MS) + 1_000);
      options.signal?.addEventListener("abort", cancel);
      call.end = () => {
        clearTimeout(patience);
        options.signal?.removeEventListener("abort", cancel);
      };
    });
  }

  job(route, payloads, options = {}) {
    return new PalmJob(this.#gateways, described(route, options), payloads, bytes, options.timeoutMs);
  }

  close() {
    this.#gateways.close();
  }
}

/** Encodes the `begin` fields that jobs and calls have in common. */
function described(route, options) {
  const begin = new Writer();
  for (const stage of route.split(",")) {
    begin.text(1, stage.trim());
  }
  begin.number(3, options.ordered ? 1 : 0).number(4, options.atMostOnce ? 1 : 0);
  begin.number(5, Math.round((options.timeoutMs ?? 0) * 1000)).number(6, Math.round((options.deadlineMs ?? 0) * 1000));
  return begin.bytes(7, options.trace ?? new Uint8Array()).text(8, options.session ?? "");
}

function bytes(payload) {
  const data = encode(payload);
  if (data.length > MAX_PAYLOAD_BYTES) {
    throw new PalmError("PayloadTooLarge", `a payload of ${data.length} bytes exceeds ${MAX_PAYLOAD_BYTES}: split it`, true);
  }
  return data;
}

/** A single open call. It implements the interface that `Gateways` expects. */
class Call {
  end = () => {};
  #begin;
  #payload;
  #resolve;
  #reject;
  #hasBegun = false;
  #wasSent = false;
  #isOver = false;

  constructor(begin, payload, resolve, reject) {
    this.#begin = begin.data();
    this.#payload = payload;
    this.#resolve = resolve;
    this.#reject = reject;
  }

  begin() {
    this.#hasBegun = false;
  }

  pause() {}

  say() {
    const up = new Writer().number(1, this.number);
    if (this.#isOver) {
      const isKnown = this.#hasBegun;
      this.#hasBegun = false;
      return isKnown ? up.number(6, 1).data() : null;
    }
    if (this.#hasBegun) {
      return null;
    }
    const told = new Writer().raw(this.#begin);
    if (this.#wasSent) {
      told.entry(9, 0);
    }
    this.#hasBegun = this.#wasSent = true;
    return up.bytes(2, told.data()).bytes(3, this.#payload).data();
  }

  hear(down) {
    this.#hasBegun = false; // the gateway has finished it, so no cancellation is needed
    if (down.error) {
      this.fail(down.error);
    } else {
      this.#isOver = true;
      this.end();
      this.#resolve(down.payloads[0]);
    }
  }

  fail(error) {
    this.#isOver = true;
    this.end();
    this.#reject(error);
  }
}
