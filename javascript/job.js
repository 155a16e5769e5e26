import { PalmError } from "./error.js";
import { resultDecoderFor } from "./payloads.js";
import { Writer, read, text } from "./wire.js";

const GATHERED_BYTES = 1 << 18;
const DEFAULT_TIMEOUT_MS = 30_000;

/**
 * The state of one connection. `sentBytes` counts the payload bytes sent, `readBytes` also includes those in `#unsent`,
 * and `untilBytes` is the gateway's limit.
 */
const newLink = () => ({
  hasBegun: false,
  hasEnded: false,
  wasDemanded: false,
  demand: 0,
  taken: 0,
  sentBytes: 0,
  readBytes: 0,
  untilBytes: 0,
});

/** One result or the failure of a message. A function with several results produces one of these for each. */
class Result {
  constructor(message, value, error) {
    this.message = message;
    this.value = value;
    this.error = error;
  }

  /** Returns the value, or throws the error if the message failed. */
  get() {
    if (this.error) {
      throw this.error;
    }
    return this.value;
  }

  text() {
    return text(this.get());
  }

  json() {
    return resultDecoderFor("json")(this.get());
  }
}

/** A stream of messages: `for await (const result of job)`. Breaking out of the loop cancels the job. */
export class PalmJob {
  /** Message counts by outcome. */
  #ends = { delivered: 0, failed: 0, expired: 0, deadLettered: 0 };
  #gateways;
  #description;
  #patienceMs;
  #patience;
  #results;
  /** Unfinished messages by index, kept for failover to another gateway. */
  #messages = new Map();
  /** Whether the route has a reduction, and the number of messages in it. Their payloads are not kept. */
  #reduces = false;
  #folding = 0;
  #unsent = [];
  #coming = [];
  #read = 0;
  #sourceEnded = false;
  #isOver = false;
  #isCancelled = false;
  #failure;
  #wanted = () => {};
  #came = () => {};

  /** The state of the current connection. */
  #link = newLink();

  constructor(gateways, description, payloads, bytes, timeoutMs) {
    this.#gateways = gateways;
    this.#description = description.data();
    this.#patienceMs = timeoutMs ?? DEFAULT_TIMEOUT_MS;
    gateways.open(this);
    this.#results = this.#take();
    this.#pull(payloads, bytes);
  }

  [Symbol.asyncIterator]() {
    return this.#results;
  }

  get ledger() {
    const ended = Object.values(this.#ends).reduce((sum, count) => sum + count);
    return { sent: this.#read, ...this.#ends, inFlight: this.#read - ended };
  }

  /** Cancels the job. Messages that have not started are not run. */
  cancel() {
    if (!this.#isOver) {
      this.#isCancelled = true;
      this.fail();
      this.#gateways.leave(this);
    }
    this.#coming = [];
  }

  async *#take() {
    try {
      for (;;) {
        while (!this.#coming.length && !this.#isOver) {
          await new Promise((resolve) => (this.#came = resolve));
        }
        const chunk = this.#coming.shift();
        if (!chunk) {
          break;
        }
        yield* chunk.results;
        this.#ends.delivered += chunk.messages;
        if (chunk.link === this.#link && !this.#isOver) {
          this.#link.taken++;
          this.#gateways.speak(this);
        }
      }
      if (this.#failure) {
        throw this.#failure;
      }
    } finally {
      this.cancel();
    }
  }

  async #pull(payloads, bytes) {
    try {
      const source = payloads[Symbol.asyncIterator]?.() ?? payloads[Symbol.iterator]();
      while (await this.#isWanted()) {
        const { done, value } = await source.next();
        if (done || this.#isOver) {
          break;
        }
        const message = { place: this.#read, payload: bytes(value), wasSent: false };
        this.#messages.set(this.#read++, message);
        this.#unsent.push(message);
        this.#link.readBytes += message.payload.length;
        this.#gateways.speak(this);
      }
      if (this.#isOver) {
        await source.return?.();
      }
    } catch (error) {
      this.#failure ??= error; // rethrown to the caller
    }
    if (!this.#isOver) {
      this.#sourceEnded = true;
      this.#gateways.speak(this);
    }
  }

  async #isWanted() {
    const isFull = () => this.#link.demand <= this.#unsent.length || this.#link.readBytes >= this.#link.untilBytes;
    while (isFull() && !this.#isOver) {
      await new Promise((resolve) => (this.#wanted = resolve));
    }
    return !this.#isOver;
  }

  // -- called by Gateways ---------------------------------------------------------------------------------------------

  begin() {
    clearTimeout(this.#patience);
    this.#link = newLink();
    this.#unsent = [...this.#messages.values()];
    this.#link.readBytes = this.#unsent.reduce((sum, message) => sum + message.payload.length, 0);
  }

  pause() {
    const why = this.#reduces
      ? new PalmError("FateUnknown", "the gateway was lost along with the reduction's partial results: submit the job again", false)
      : new PalmError("WaitTimeout", `no gateway answers: ${this.#gateways.trouble}`, false);
    const giveUp = () => {
      this.fail(why);
      this.#gateways.leave(this);
    };
    this.#patience = setTimeout(giveUp, this.#reduces ? 0 : this.#patienceMs);
  }

  say() {
    const up = new Writer().number(1, this.number);
    const empty = up.size;
    const link = this.#link;
    if (this.#isOver) {
      const isKnown = this.#isCancelled && link.hasBegun;
      link.hasBegun = false;
      return isKnown ? up.number(6, 1).data() : null;
    }
    if (!link.hasBegun) {
      link.hasBegun = true;
      up.bytes(2, this.#beginning());
    }
    while (link.demand && link.sentBytes < link.untilBytes && this.#unsent.length && up.size < GATHERED_BYTES) {
      const message = this.#unsent.shift();
      if (this.#messages.has(message.place)) {
        // otherwise it has already ended, with an unknown outcome
        message.wasSent = true;
        link.demand--;
        link.sentBytes += message.payload.length;
        up.bytes(3, message.payload);
        if (this.#reduces) {
          this.#messages.delete(message.place);
          this.#folding++;
        }
      } else {
        link.readBytes -= message.payload.length;
      }
    }
    this.#wanted();
    if (link.sentBytes >= link.untilBytes) {
      up.number(7, link.demand);
      link.demand = 0;
    }
    if (this.#sourceEnded && !this.#unsent.length && link.wasDemanded && !link.hasEnded) {
      link.hasEnded = true;
      up.number(4, 1);
    }
    up.number(5, link.taken);
    link.taken = 0;
    return up.size === empty ? null : up.data();
  }

  #beginning() {
    const told = new Writer().raw(this.#description);
    let unsent = 0;
    for (const message of this.#messages.values()) {
      if (message.wasSent) {
        told.entry(9, message.place);
      } else {
        unsent++;
      }
    }
    return told.number(10, this.#read - unsent).data();
  }

  hear(down) {
    this.#reduces ||= down.reduces;
    if (down.places.length) {
      const chunk = { results: [], messages: 0, link: this.#link };
      down.places.forEach((place, i) => {
        if (this.#reduces || this.#messages.delete(place)) {
          this.#end(chunk, place, down.payloads[i], down.outcomes[i] ?? 0);
        }
      });
      this.#coming.push(chunk);
      this.#came();
    }
    if (down.demand) {
      this.#link.demand += down.demand;
      this.#link.untilBytes = down.untilBytes || Infinity;
      this.#link.wasDemanded = true;
      this.#wanted();
      this.#gateways.speak(this);
    }
    if (down.over) {
      this.fail(down.error);
    }
  }

  #end(chunk, place, payload, outcome) {
    if (outcome === 2) {
      const error = PalmError.read(payload);
      const column = { DeadlineExpired: "expired", DeadLettered: "deadLettered" }[error.name] ?? "failed";
      this.#ends[column]++;
      this.#folding -= this.#reduces ? 1 : 0;
      chunk.results.push(new Result(place, undefined, error));
      return;
    }
    chunk.messages += this.#reduces ? 0 : 1;
    const values = outcome === 1 ? Array.from(read(payload), ([, value]) => value) : [payload];
    chunk.results.push(...values.map((value) => new Result(place, value)));
  }

  /** Ends the job. `error` is undefined if it finished normally or was cancelled. */
  fail(error) {
    clearTimeout(this.#patience);
    this.#isOver = true;
    this.#failure ??= error;
    this.#ends[error || this.#isCancelled ? "failed" : "delivered"] += this.#folding;
    this.#ends.failed += this.#messages.size;
    this.#folding = 0;
    this.#messages.clear();
    this.#unsent = [];
    this.#came();
    this.#wanted();
  }
}
