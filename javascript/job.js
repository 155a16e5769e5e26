import { PalmError } from "./error.js";
import { resultDecoderFor } from "./payloads.js";
import { Writer, read, text } from "./wire.js";

const MAX_BATCH_BYTES = 1 << 18;
const DEFAULT_TIMEOUT_MS = 30_000;

/**
 * The state of one connection. `sentBytes` counts the payload bytes sent, `readBytes` also includes those in `#unsent`,
 * and `untilBytes` is the gateway's limit.
 */
const newConnectionState = () => ({
  hasBegun: false,
  hasSentEnd: false,
  hasReceivedDemand: false,
  demand: 0,
  consumedChunks: 0,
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
  #counts = { delivered: 0, failed: 0, expired: 0, deadLettered: 0 };
  #gateways;
  #beginFields;
  #reconnectTimeoutMs;
  #reconnectTimer;
  #results;
  /** Unfinished messages by index, kept for failover to another gateway. */
  #messages = new Map();
  /** Whether the route has a reduction, and the number of messages in it. Their payloads are not kept. */
  #hasReduction = false;
  #messagesInReduction = 0;
  #unsent = [];
  #chunks = [];
  #readCount = 0;
  #sourceEnded = false;
  #isFinished = false;
  #isCancelled = false;
  #failure;
  #wakeSource = () => {};
  #wakeReader = () => {};

  /** The state of the current connection. */
  #connection = newConnectionState();

  constructor(gateways, beginFields, payloads, encodePayload, timeoutMs) {
    this.#gateways = gateways;
    this.#beginFields = beginFields.data();
    this.#reconnectTimeoutMs = timeoutMs ?? DEFAULT_TIMEOUT_MS;
    gateways.open(this);
    this.#results = this.#readResults();
    this.#readSource(payloads, encodePayload);
  }

  [Symbol.asyncIterator]() {
    return this.#results;
  }

  get ledger() {
    const ended = Object.values(this.#counts).reduce((sum, count) => sum + count);
    return { sent: this.#readCount, ...this.#counts, inFlight: this.#readCount - ended };
  }

  /** Cancels the job. Messages that have not started are not run. */
  cancel() {
    if (!this.#isFinished) {
      this.#isCancelled = true;
      this.fail();
      this.#gateways.remove(this);
    }
    this.#chunks = [];
  }

  async *#readResults() {
    try {
      for (;;) {
        while (!this.#chunks.length && !this.#isFinished) {
          await new Promise((resolve) => (this.#wakeReader = resolve));
        }
        const chunk = this.#chunks.shift();
        if (!chunk) {
          break;
        }
        yield* chunk.results;
        this.#counts.delivered += chunk.messages;
        if (chunk.connection === this.#connection && !this.#isFinished) {
          this.#connection.consumedChunks++;
          this.#gateways.schedule(this);
        }
      }
      if (this.#failure) {
        throw this.#failure;
      }
    } finally {
      this.cancel();
    }
  }

  async #readSource(payloads, encodePayload) {
    try {
      const source = payloads[Symbol.asyncIterator]?.() ?? payloads[Symbol.iterator]();
      while (await this.#waitForRoom()) {
        const { done, value } = await source.next();
        if (done || this.#isFinished) {
          break;
        }
        const message = { index: this.#readCount, payload: encodePayload(value), wasSent: false };
        this.#messages.set(this.#readCount++, message);
        this.#unsent.push(message);
        this.#connection.readBytes += message.payload.length;
        this.#gateways.schedule(this);
      }
      if (this.#isFinished) {
        await source.return?.();
      }
    } catch (error) {
      this.#failure ??= error; // rethrown to the caller
    }
    if (!this.#isFinished) {
      this.#sourceEnded = true;
      this.#gateways.schedule(this);
    }
  }

  /** Waits until another payload may be read. Resolves to false if the job has ended. */
  async #waitForRoom() {
    const isFull = () => this.#connection.demand <= this.#unsent.length || this.#connection.readBytes >= this.#connection.untilBytes;
    while (isFull() && !this.#isFinished) {
      await new Promise((resolve) => (this.#wakeSource = resolve));
    }
    return !this.#isFinished;
  }

  // -- called by Gateways ---------------------------------------------------------------------------------------------

  onConnected() {
    clearTimeout(this.#reconnectTimer);
    this.#connection = newConnectionState();
    this.#unsent = [...this.#messages.values()];
    this.#connection.readBytes = this.#unsent.reduce((sum, message) => sum + message.payload.length, 0);
  }

  onDisconnected() {
    const error = this.#hasReduction
      ? new PalmError("FateUnknown", "the gateway was lost along with the reduction's partial results: submit the job again", false)
      : new PalmError("WaitTimeout", `no gateway answers: ${this.#gateways.lastError}`, false);
    const giveUp = () => {
      this.fail(error);
      this.#gateways.remove(this);
    };
    this.#reconnectTimer = setTimeout(giveUp, this.#hasReduction ? 0 : this.#reconnectTimeoutMs);
  }

  nextMessage() {
    const up = new Writer().number(1, this.number);
    const empty = up.size;
    const connection = this.#connection;
    if (this.#isFinished) {
      const needsCancel = this.#isCancelled && connection.hasBegun;
      connection.hasBegun = false;
      return needsCancel ? up.number(6, 1).data() : null;
    }
    if (!connection.hasBegun) {
      connection.hasBegun = true;
      up.bytes(2, this.#encodeBegin());
    }
    while (connection.demand && connection.sentBytes < connection.untilBytes && this.#unsent.length && up.size < MAX_BATCH_BYTES) {
      const message = this.#unsent.shift();
      if (this.#messages.has(message.index)) {
        // A message that is missing from the map has already ended, with an unknown outcome.
        message.wasSent = true;
        connection.demand--;
        connection.sentBytes += message.payload.length;
        up.bytes(3, message.payload);
        if (this.#hasReduction) {
          this.#messages.delete(message.index);
          this.#messagesInReduction++;
        }
      } else {
        connection.readBytes -= message.payload.length;
      }
    }
    this.#wakeSource();
    if (connection.sentBytes >= connection.untilBytes) {
      up.number(7, connection.demand);
      connection.demand = 0;
    }
    if (this.#sourceEnded && !this.#unsent.length && connection.hasReceivedDemand && !connection.hasSentEnd) {
      connection.hasSentEnd = true;
      up.number(4, 1);
    }
    up.number(5, connection.consumedChunks);
    connection.consumedChunks = 0;
    return up.size === empty ? null : up.data();
  }

  #encodeBegin() {
    const begin = new Writer().raw(this.#beginFields);
    let unsent = 0;
    for (const message of this.#messages.values()) {
      if (message.wasSent) {
        begin.entry(9, message.index);
      } else {
        unsent++;
      }
    }
    return begin.number(10, this.#readCount - unsent).data();
  }

  onMessage(down) {
    this.#hasReduction ||= down.hasReduction;
    if (down.indexes.length) {
      const chunk = { results: [], messages: 0, connection: this.#connection };
      down.indexes.forEach((index, i) => {
        if (this.#hasReduction || this.#messages.delete(index)) {
          this.#addOutcome(chunk, index, down.payloads[i], down.outcomes[i] ?? 0);
        }
      });
      this.#chunks.push(chunk);
      this.#wakeReader();
    }
    if (down.demand) {
      this.#connection.demand += down.demand;
      this.#connection.untilBytes = down.untilBytes || Infinity;
      this.#connection.hasReceivedDemand = true;
      this.#wakeSource();
      this.#gateways.schedule(this);
    }
    if (down.isFinished) {
      this.fail(down.error);
    }
  }

  #addOutcome(chunk, index, payload, outcome) {
    if (outcome === 2) {
      const error = PalmError.read(payload);
      const column = { DeadlineExpired: "expired", DeadLettered: "deadLettered" }[error.name] ?? "failed";
      this.#counts[column]++;
      this.#messagesInReduction -= this.#hasReduction ? 1 : 0;
      chunk.results.push(new Result(index, undefined, error));
      return;
    }
    chunk.messages += this.#hasReduction ? 0 : 1;
    const values = outcome === 1 ? Array.from(read(payload), ([, value]) => value) : [payload];
    chunk.results.push(...values.map((value) => new Result(index, value)));
  }

  /** Ends the job. `error` is undefined if it finished normally or was cancelled. */
  fail(error) {
    clearTimeout(this.#reconnectTimer);
    this.#isFinished = true;
    this.#failure ??= error;
    this.#counts[error || this.#isCancelled ? "failed" : "delivered"] += this.#messagesInReduction;
    this.#counts.failed += this.#messages.size;
    this.#messagesInReduction = 0;
    this.#messages.clear();
    this.#unsent = [];
    this.#wakeReader();
    this.#wakeSource();
  }
}
