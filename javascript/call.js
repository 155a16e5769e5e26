/** A single message, which is sent again after a gateway failover unless it is live. It implements the interface that `Gateways` expects. */

import { PalmError } from "./error.js";
import { Writer } from "./wire.js";

const DEFAULT_TIMEOUT_MS = 60_000;

export class Call {
  isLive = false;
  #gateways;
  #begin;
  #payload;
  #options;
  #timer;
  #onAbort = () => this.cancel(this.#options.signal.reason);
  #hasBegun = false;
  #wasSent = false;
  /** All results of an ordinary stream. They are kept because another gateway would send them again, from the first one. */
  #results = [];
  #receivedOnConnection = 0;
  /** The unread results of a live stream, in the batches that the gateway sent. The gateway limits their size. */
  #liveBatches = [];
  /** The number of those batches that have been consumed since the last report to the gateway. */
  #taken = 0;
  #isFinished = false;
  #failure;
  #wake = () => {};

  /** Sends the call. `begin` holds the fields of a Begin in protos/gateway.proto. */
  constructor(gateways, begin, payload, options) {
    this.#gateways = gateways;
    this.#begin = begin.flag(2, true).data();
    this.#payload = payload;
    this.#options = options;
    options.signal?.throwIfAborted();
    gateways.open(this);
    options.signal?.addEventListener("abort", this.#onAbort);
    this.#restartTimer();
  }

  /** Resolves to the result of a call that does not stream, or to undefined if the function returned nothing. */
  async result() {
    while (!this.#isFinished) {
      await new Promise((resolve) => (this.#wake = resolve));
    }
    if (this.#failure) {
      throw this.#failure;
    }
    return this.#results[0];
  }

  /** Yields the results as they arrive, and then throws the error, if any. Stopping early cancels the call. */
  async *results(decode) {
    try {
      for (let consumed = 0; ; ) {
        if (consumed < this.#results.length) {
          yield decode(this.#results[consumed++]);
        } else if (this.#liveBatches.length) {
          for (const result of this.#liveBatches.shift()) {
            this.#options.signal?.throwIfAborted(); // a slow reader may have thousands of results left
            yield decode(result);
          }
          this.#acknowledge();
        } else if (this.#isFinished) {
          break;
        } else {
          await new Promise((resolve) => (this.#wake = resolve));
        }
      }
      if (this.#failure) {
        throw this.#failure;
      }
    } finally {
      this.cancel();
    }
  }

  cancel(error) {
    if (!this.#isFinished) {
      this.fail(error);
      this.#gateways.remove(this);
    }
  }

  /** Lets the gateway send more results of a live stream. */
  #acknowledge() {
    if (!this.#isFinished) {
      this.#taken++;
      this.#gateways.schedule(this);
    }
  }

  #restartTimer() {
    clearTimeout(this.#timer);
    // Let the gateway's timeout fire first, because its error is more informative.
    this.#timer = setTimeout(
      () => this.cancel(new PalmError("WaitTimeout", `no gateway answers: ${this.#gateways.lastError}`, false)),
      (this.#options.timeoutMs ?? DEFAULT_TIMEOUT_MS) + 1_000,
    );
  }

  // -- called by Gateways ---------------------------------------------------------------------------------------------

  onConnected() {
    this.#hasBegun = false;
    this.#receivedOnConnection = 0;
  }

  onDisconnected() {
    if (this.isLive) {
      this.#hasBegun = false; // no gateway needs a cancellation
      const problem = "the live stream lost its gateway, and is never repeated: start a new one";
      this.cancel(new PalmError("FateUnknown", `${problem} (${this.#gateways.lastError})`, false));
    }
  }

  nextMessage() {
    const up = new Writer().number(1, this.number);
    if (this.#isFinished) {
      const needsCancel = this.#hasBegun;
      this.#hasBegun = false;
      return needsCancel ? up.flag(6, true).data() : null;
    }
    if (this.#hasBegun) {
      const taken = this.#taken;
      this.#taken = 0;
      return taken ? up.number(5, taken).data() : null;
    }
    const begin = new Writer().raw(this.#begin);
    if (this.#wasSent) {
      begin.entry(9, 0); // the message may already have run
    }
    this.#hasBegun = this.#wasSent = true;
    return up.bytes(2, begin.data()).bytes(3, this.#payload).data();
  }

  onMessage(down) {
    this.#hasBegun &&= !down.isFinished; // a call that the gateway has finished needs no cancellation
    this.isLive ||= down.isLive;
    if (this.isLive) {
      this.#onLiveMessage(down);
    } else {
      this.#onRepeatableMessage(down);
    }
  }

  #onLiveMessage(down) {
    clearTimeout(this.#timer); // the gateway applies the caller's timeout, and `Gateways` notices if it falls silent
    if (down.payloads.length) {
      this.#liveBatches.push(down.payloads);
    }
    if (down.isFinished) {
      this.fail(down.error);
    } else {
      this.#wake();
    }
  }

  #onRepeatableMessage(down) {
    const matchesEarlierResults = down.isNone || down.payloads.every((result) => this.#addResult(result));
    if (!matchesEarlierResults || (down.isFinished && !down.error && this.#receivedOnConnection < this.#results.length)) {
      const problem = `the function ran again and its results differ from the ${this.#results.length} already received`;
      this.cancel(new PalmError("MessageFailed", `${problem}: discard those and call it again`, false));
    } else if (down.isFinished) {
      this.fail(down.error);
    } else {
      this.#restartTimer();
      this.#wake();
    }
  }

  /** Ends the call. `error` is undefined if it finished normally or its reader stopped. */
  fail(error) {
    this.#isFinished = true;
    this.#failure = error;
    clearTimeout(this.#timer);
    this.#options.signal?.removeEventListener("abort", this.#onAbort);
    this.#wake();
  }

  /** Returns false if an earlier gateway sent a different result in this position. */
  #addResult(result) {
    const known = (this.#results[this.#receivedOnConnection++] ??= result);
    return known === result || (known.length === result.length && known.every((byte, i) => byte === result[i]));
  }
}
