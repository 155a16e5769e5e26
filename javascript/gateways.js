/** A connection to one of several gateways. If it is lost, open jobs and calls fail over to the next gateway. */

import { PalmError } from "./error.js";
import { connect } from "./socket.js";
import { numbers, read } from "./wire.js";

const RECONNECT_DELAY_MS = 100;
/** Gateways send two messages a second once a connection has had a live stream. */
const KEEPALIVE_MS = 500;
const MAX_MISSED_KEEPALIVES = 8;
const defer = globalThis.setImmediate ?? ((callback) => setTimeout(callback, 0));

/**
 * Multiplexes jobs and calls over the connection. Each of them implements `onConnected`, `onDisconnected`, `onMessage`,
 * `fail` and `nextMessage`, which returns the next message to send or null.
 */
export class Gateways {
  lastError = "still connecting";
  #urls;
  #token;
  #open = new Map();
  #scheduled = new Set();
  #number = 0;
  #connection = null;
  #isClosed = false;
  #isFlushScheduled = false;
  #keepaliveTimer = null;

  constructor(urls, token) {
    this.#urls = urls;
    this.#token = token;
    this.#run();
  }

  open(exchange) {
    if (this.#isClosed) {
      throw new PalmError("ClientClosed", "the client is closed: create a new one", true);
    }
    exchange.number = ++this.#number;
    this.#open.set(exchange.number, exchange);
    exchange.onDisconnected();
    if (this.#connection) {
      exchange.onConnected();
      this.schedule(exchange);
    }
  }

  /** Schedules a job or call to send. Everything queued in this turn of the event loop is batched. */
  schedule(exchange) {
    this.#scheduled.add(exchange);
    if (!this.#isFlushScheduled) {
      this.#isFlushScheduled = true;
      defer(() => this.#flush());
    }
  }

  /** Stops delivering messages to a job or call, and lets it send a final cancellation. */
  remove(exchange) {
    this.#open.delete(exchange.number);
    this.schedule(exchange);
  }

  close() {
    this.#isClosed = true;
    this.#failAll(new PalmError("ClientClosed", "the client was closed", false));
    clearInterval(this.#keepaliveTimer);
    this.#connection?.close();
  }

  #flush() {
    this.#isFlushScheduled = false;
    for (const exchange of this.#connection ? this.#scheduled : []) {
      this.#scheduled.delete(exchange);
      const up = exchange.nextMessage();
      if (up) {
        this.#connection.send(up);
        this.#scheduled.add(exchange); // move to the back of the queue
      }
    }
  }

  async #run() {
    let refusals = 0;
    for (let attempt = 0; !this.#isClosed; attempt++) {
      const url = this.#urls[attempt % this.#urls.length];
      try {
        let onClose;
        const closed = new Promise((resolve) => (onClose = resolve));
        const connection = await connect(url, this.#token, (data) => this.#onMessage(data), onClose);
        refusals = 0;
        if (this.#isClosed) {
          connection.close();
          return;
        }
        this.#onConnected(connection);
        const { code, reason } = await closed;
        this.#connection = null;
        clearInterval(this.#keepaliveTimer);
        this.#keepaliveTimer = null;
        this.lastError = `${url}: ${reason || "the gateway closed the connection"}`;
        if (code > 1001 && code < 1011 && code !== 1005 && code !== 1006) {
          // The gateway rejected a message, and so would any other gateway.
          this.#failAll(new PalmError("BadRequest", `${url} closed the connection: ${reason}`, false));
        }
        this.#open.forEach((exchange) => exchange.onDisconnected());
      } catch (error) {
        this.lastError = `${url}: ${error.message || error.code}`;
        const isRefusal = error.status && error.status < 500;
        refusals = isRefusal ? refusals + 1 : 0;
        if (refusals >= this.#urls.length) {
          const name = error.status === 401 || error.status === 403 ? "AuthRefused" : "BadRequest";
          this.#failAll(new PalmError(name, this.lastError, true));
        }
        await new Promise((resolve) => setTimeout(resolve, RECONNECT_DELAY_MS));
      }
    }
  }

  #onConnected(connection) {
    this.#connection = connection;
    this.#scheduled.clear();
    for (const exchange of this.#open.values()) {
      exchange.onConnected();
      this.schedule(exchange);
    }
  }

  #onMessage(data) {
    const down = { job: 0, demand: 0, indexes: [], payloads: [], outcomes: [], isFinished: false, error: undefined };
    for (const [field, value] of read(data)) {
      if (field === 1) down.job = value;
      else if (field === 2) down.demand = value;
      else if (field === 3) down.indexes = numbers(value);
      else if (field === 4) down.payloads.push(value);
      else if (field === 5) down.outcomes = numbers(value);
      else if (field === 6) down.isFinished = value !== 0;
      else if (field === 7) down.error = PalmError.read(value);
      else if (field === 8) down.hasReduction = value !== 0;
      else if (field === 9) down.untilBytes = value;
      else if (field === 10) down.isNone = value !== 0;
      else if (field === 11) down.isLive = value !== 0;
    }
    if (down.isLive && !this.#isClosed) {
      this.#keepaliveTimer ??= abortWhenSilent(this.#connection, () => this.#hasLiveStream());
    }
    const exchange = this.#open.get(down.job);
    if (down.isFinished) {
      this.#open.delete(down.job);
    }
    exchange?.onMessage(down);
  }

  #hasLiveStream() {
    return [...this.#open.values()].some((exchange) => exchange.isLive);
  }

  #failAll(error) {
    const all = [...this.#open.values()];
    this.#open.clear();
    all.forEach((exchange) => exchange.fail(error));
  }
}

/**
 * Starts a timer that ends the connection if its gateway falls silent during a live stream, which has no other timeout.
 * It counts ticks instead of reading the clock, so that a program which blocks its own event loop keeps the connection.
 */
function abortWhenSilent(connection, hasLiveStream) {
  let received = connection.received();
  let missed = 0;
  return setInterval(() => {
    const isSilent = connection.received() === received;
    missed = isSilent && hasLiveStream() ? missed + 1 : 0;
    received = connection.received();
    if (missed === MAX_MISSED_KEEPALIVES) {
      connection.abort("the gateway does not respond");
    }
  }, KEEPALIVE_MS);
}
