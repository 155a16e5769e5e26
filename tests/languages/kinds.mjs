/** The JavaScript counterpart of Kinds.java, as in `node kinds.mjs total`. */

import { Output, PartFailed, serve } from "../../javascript/server.js";

const describe = (part) => (part instanceof PartFailed ? `(${part.part} ${part.kind})` : (part ?? "-"));

const servers = {
  parts: [
    {
      scatter: (message) => Array.from(message.toString()),
      letters: {
        concurrency: 2,
        run(part) {
          if (String(part) === "!") {
            throw new RangeError("no letter");
          }
          if (String(part) === "~") {
            return new Promise((resolve) => setTimeout(resolve, 60_000));
          }
          return /[a-z]/.test(part) ? part : undefined;
        },
      },
      gather: (results) => results.map(describe).join(""),
    },
    { kind: "ScatterGatherServer", partial: "show", partDeadlineMs: 5_000 },
  ],
  fork: [
    {
      sides: { outputs: ["left", "right"], run: (message) => [new Output("left", message), new Output("right", message)] },
      *breaks(message) {
        yield new Output("right", message);
        throw new RangeError("no more");
      },
    },
    { kind: "SourceServer" },
  ],
  totals: [
    {
      async add(payload, { store, mark }) {
        const number = Number(payload);
        const [last, total] = JSON.parse((await store.get("total")) ?? "[0, 0]");
        if (number === 5 && (await store.putIfAbsent("paused", String(process.ppid)))) {
          mark("paused");
          while ((await store.get("resume")) === undefined);
        }
        if (number > last) {
          await store.put("total", JSON.stringify([number, total + number])).catch((error) => {
            console.error(error.name); // the instance does not log the exception of a cancelled call
            throw error;
          });
        }
        return payload;
      },
    },
    { kind: "SinkServer", join: "order" },
  ],
  /** Sets every option, even those that conflict. */
  options: [
    {
      all: {
        run: (messages) => messages,
        retries: 2,
        backoffMs: 250,
        timeoutMs: 1_500,
        atMostOnce: true,
        concurrency: 3,
        batch: 4,
        callers: ["billing"],
        outputs: ["left", "right"],
      },
    },
    {
      kind: "SinkServer",
      partial: "skip",
      partDeadlineMs: 500,
      join: "order",
      consume: true,
      every: 7,
      maxPayloadBytes: 1000,
    },
  ],
  meet: [{ show: (parts) => parts.map((part) => part ?? "-").join("+") }, { kind: "SinkServer", join: "zip" }],
  total: [
    {
      key(payload) {
        if (payload.includes("!")) {
          throw new RangeError("it cannot be added");
        }
        return payload.subarray(0, 1);
      },
      add: (one, other) => `${one}|${other}`,
    },
    { kind: "ReduceServer" },
  ],
};

const name = process.argv[2];
const [functions, options] = servers[name];
serve(name, functions, options);
