/** The JavaScript counterpart of Odd.java. */

import { basename } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { serve } from "../../javascript/server.js";

let calls = 0;
let started = "False";
let folder = "";
let arrivals = 0;
let lock = Promise.resolve();

const poison = (message) => {
  if (message.toString() === "die") {
    process.exit(7);
  }
  return message;
};

serve(
  "odd",
  {
    echo: (message) => message,
    words: (message) => message.toString().split(/\s+/).filter(Boolean),
    number: (_, message) => String(message.sequence),
    /** Returns what the function can see of its message and process. */
    knows: (_, { stage, part, tries, session }) =>
      `(${stage}, [${part}], ${tries}, '${session}', '${folder}', ${started})`,
    /** Gives each message of the batch its own outcome: several results, an error or none. */
    many: {
      batch: 8,
      run: (payloads, messages) =>
        payloads.map((payload) => {
          const outcomes = { twice: ["1", "2"], fails: new RangeError("not many"), none: undefined };
          return payload in outcomes ? outcomes[payload] : String(new Set(messages.map(({ sequence }) => sequence)).size);
        }),
    },
    says(line, message) {
      message.log(`it says ${line}`, "warning");
      message.mark("said");
      return line;
    },
    throws(message) {
      throw new RangeError(`no such word: ${message}`);
    },
    shaky: {
      retries: 2,
      backoffMs: 10,
      run(message) {
        if (++calls % 3) {
          throw new Error(`try ${calls}`);
        }
        return message;
      },
    },
    poison,
    sleepy: {
      timeoutMs: 500,
      run: (message) => new Promise((resolve) => setTimeout(resolve, Number(message), message)),
    },
    busy: {
      concurrency: 2,
      run(payload, message) {
        if (payload > 60_000) {
          message.log("busy for long");
        }
        Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, Number(payload));
        return payload;
      },
    },
    async asks(payload, message) {
      const { store } = message;
      const error = await message.call("odd.throws", payload).catch((error) => error);
      const results = [await message.call("other.echo", payload), error.name];
      await store.set(payload, "a");
      results.push(await store.get("a"), await store.append("!", "a"), await store.list("a"));
      const own = store.session("mine");
      const key = await own.set("x");
      results.push(await own.get(key), await own.drop(), (await own.get(key)) ?? "None", Number(await store.delete("a")));
      return results.join(" ");
    },
    async watches(payload, message) {
      const own = message.store.session("watched");
      const before = await own.now();
      await own.set(payload, "a");
      await own.append("!", "a");
      await own.set("", "b");
      await own.delete("a");
      await own.drop();
      const results = [];
      let version;
      try {
        for await (const one of own.watch("", { after: before, timeoutMs: 100 })) {
          results.push(`${one.kind} ${one.key}=${one.value}`);
          version = one.version;
        }
      } catch (error) {
        const now = await own.now();
        results.push(error.name === "WaitTimeout" && version.epoch === now.epoch && version.number === now.number ? "True" : error);
      }
      results.push((await own.watch("a", { after: before }).next()).value.key);
      return results.join(", ");
    },
    atomic: {
      takes: "text",
      returns: "json",
      run: async (key, { store }) => [
        await store.putIfAbsent(key, ""),
        await store.putIfAbsent(key, "x"),
        await store.compareAndSet(key, undefined, "x"),
        await store.compareAndSet(key, "x", "x"),
        await store.compareAndSet(key, "", "x"),
        await store.increment(`${key}/n`),
        Number(await store.increment(`${key}/n`, -5n)),
      ],
    },
    expires: {
      optionalResult: true,
      async run(value, { store }) {
        const ttl = { ttlMs: 20 };
        await store.put("ttl/put", value, ttl);
        await store.putIfAbsent("ttl/absent", value, ttl);
        await store.increment("ttl/counter", 1, ttl);
        await store.session("ttl-session", ttl).put("key", value);
      },
    },
    counts: {
      takes: "text",
      retries: 1,
      backoffMs: 10,
      async run(key, { store, tries }) {
        await store.increment(key);
        const total = await store.increment(key);
        if (tries === 1) {
          throw new Error("failed after counting");
        }
        return String(total);
      },
    },
    identity: { returns: "json", run: (_, { id, caller, headers }) => ({ id, caller, headers }) },
    relays: {
      batch: 8,
      run: async (payloads, [{ call }]) => Array(payloads.length).fill(await call("other.identity", "", { headers: { hop: "2" } })),
    },
    /** Yields its second result only when the key is written, and throws instead if the value is "fail". */
    async *tokens(key, { store }) {
      const changes = store.watch(`${key}`, { after: await store.now() });
      yield "first";
      if (`${(await changes.next()).value.value}` === "fail") {
        throw new Error("no second token");
      }
      yield "second";
    },
    /** Yields a result at once and after each write to "tick". Writes the given key when it is closed. */
    async *endless(key, { store }) {
      const ticks = store.watch("tick", { after: await store.now() });
      try {
        yield "tick";
        for await (const tick of ticks) yield tick.key;
      } finally {
        await store.put(`${key}`, "");
      }
    },
    *floods() {
      for (;;) yield "x";
    },
    /** Returns only when four calls have started in this process. */
    meets: {
      concurrentCalls: 4,
      returns: "json",
      async run(_, { store, sequence }) {
        const arrival = ++arrivals;
        while (arrivals < 4) await store.now();
        return [arrival, sequence, await store.increment("met")];
      },
    },
    locked: { concurrentCalls: 4, returns: "json", run: (_, { store }) => (lock = lock.then(() => store.increment("locked"))) },
    /** Sleeps for a number of milliseconds, and returns the process id. */
    naps: {
      concurrentCalls: 2,
      timeoutMs: 1_000,
      async run(millis, { signal, log }) {
        await sleep(Number(millis), null, { signal }).catch(() => log("nap interrupted"));
        return String(process.pid);
      },
    },
    crowd: { concurrentCalls: 3, run: async (payload) => poison(await sleep(payload.length === 3 ? 20 : 100, payload)) },
    once: { atMostOnce: true, run: poison },
  },
  {
    start({ db }) {
      started = "True";
      folder = basename(db ?? "");
    },
    term: (term, { store }) => store.set(String(Number(term > 0)), "led"),
    close: () => console.error("odd is closed"),
  },
);
