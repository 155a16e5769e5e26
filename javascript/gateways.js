/** A connection to one of several gateways. If it is lost, open jobs and calls fail over to the next gateway. */

import { PalmError } from "./error.js";
import { connect } from "./socket.js";
import { numbers, read } from "./wire.js";

const PAUSE_MS = 100;
const soon = globalThis.setImmediate ?? ((callback) => setTimeout(callback, 0));

/**
 * Multiplexes jobs and calls over the connection. Each of them implements `begin` (there is a new connection), `pause`
 * (there is no connection), `say` (return the next message to send, if any), `hear` (handle a message) and `fail`.
 */
export class Gateways {
  trouble = "none has answered yet";
  #urls;
  #token;
  #open = new Map();
  #speaking = new Set();
  #number = 0;
  #link = null;
  #isClosed = false;
  #isComing = false;

  constructor(urls, token) {
    this.#urls = urls;
    this.#token = token;
    this.#run();
  }

  open(one) {
    if (this.#isClosed) {
      throw new PalmError("ClientClosed", "the client is closed: make a new one", true);
    }
    one.number = ++this.#number;
    this.#open.set(one.number, one);
    one.pause();
    if (this.#link) {
      one.begin();
      this.speak(one);
    }
  }

  /** Schedules a job or call to send. Everything queued in this turn of the event loop is batched. */
  speak(one) {
    this.#speaking.add(one);
    if (!this.#isComing) {
      this.#isComing = true;
      soon(() => this.#flush());
    }
  }

  /** Stops delivering messages to a job or call, and lets it send a final cancellation. */
  leave(one) {
    this.#open.delete(one.number);
    this.speak(one);
  }

  close() {
    this.#isClosed = true;
    this.#failAll(new PalmError("ClientClosed", "the client was closed", false));
    this.#link?.close();
  }

  #flush() {
    this.#isComing = false;
    for (const one of this.#link ? this.#speaking : []) {
      this.#speaking.delete(one);
      const up = one.say();
      if (up) {
        this.#link.send(up);
        this.#speaking.add(one); // move to the back of the queue
      }
    }
  }

  async #run() {
    let refusals = 0;
    for (let at = 0; !this.#isClosed; at++) {
      const url = this.#urls[at % this.#urls.length];
      try {
        let lose;
        const lost = new Promise((resolve) => (lose = resolve));
        const link = await connect(url, this.#token, (data) => this.#hear(data), lose);
        refusals = 0;
        if (this.#isClosed) {
          link.close();
          return;
        }
        this.#adopt(link);
        const { code, reason } = await lost;
        this.#link = null;
        this.trouble = `${url}: ${reason || "it closed the connection"}`;
        if (code > 1001 && code < 1011 && code !== 1005 && code !== 1006) {
          // The next gateway would reject the same message.
          this.#failAll(new PalmError("BadRequest", `${url} closed the connection: ${reason}`, false));
        }
        this.#open.forEach((one) => one.pause());
      } catch (error) {
        this.trouble = `${url}: ${error.message || error.code}`;
        const isRefusal = error.status && error.status < 500;
        refusals = isRefusal ? refusals + 1 : 0;
        if (refusals >= this.#urls.length) {
          const name = error.status === 401 || error.status === 403 ? "AuthRefused" : "BadRequest";
          this.#failAll(new PalmError(name, this.trouble, true));
        }
        await new Promise((resolve) => setTimeout(resolve, PAUSE_MS));
      }
    }
  }

  #adopt(link) {
    this.#link = link;
    this.#speaking.clear();
    for (const one of this.#open.values()) {
      one.begin();
      this.speak(one);
    }
  }

  #hear(data) {
    const down = { job: 0, demand: 0, places: [], payloads: [], outcomes: [], over: false, error: undefined };
    for (const [field, value] of read(data)) {
      if (field === 1) down.job = value;
      else if (field === 2) down.demand = value;
      else if (field === 3) down.places = numbers(value);
      else if (field === 4) down.payloads.push(value);
      else if (field === 5) down.outcomes = numbers(value);
      else if (field === 6) down.over = value !== 0;
      else if (field === 7) down.error = PalmError.read(value);
      else if (field === 8) down.reduces = value !== 0;
      else if (field === 9) down.untilBytes = value;
    }
    const one = this.#open.get(down.job);
    if (down.over) {
      this.#open.delete(down.job);
    }
    one?.hear(down);
  }

  #failAll(error) {
    const all = [...this.#open.values()];
    this.#open.clear();
    all.forEach((one) => one.fail(error));
  }
}
