/** The JavaScript server of test_behaviours.py, or with the URLs of gateways as arguments, its JavaScript client. */

import { once } from "node:events";
import { createInterface } from "node:readline";
import { PalmClient, PalmError } from "../../javascript/palm.js";
import { Retry, serve } from "../../javascript/server.js";

const text = (run, options) => ({ takes: "text", run, ...options });
const fail = (error) => {
  throw error;
};
const calls = (route, message) => message.call(route, "", { timeoutMs: route === "back.hangs" ? 200 : undefined });
const nests = (key, message) => message.call("back.polls", key).finally(() => message.call("back.notifies", `${key} cleaned`));
const never = () => false;

const functions = {
  raises: text((reason) => fail(new RangeError(reason))),
  unprintable: () => fail({ toString: () => fail(new Error()) }),
  throwsObject: () => fail(Object.assign(Object.create(null), { status: 503 })),
  misjudges: { run: () => fail(new Error("no response")), retries: 1, retryOn: (error) => error.response.status === 503 },
  calls: text(calls),
  nests: text(nests),
  polls: text(async (key, { call, signal }) => {
    await call("back.notifies", `${key} started`);
    await (signal.aborted || once(signal, "abort"));
    return "partial";
  }),
  agrees: text((key, { call }) => call("back.polls", key).catch((error) => call("back.notifies", `${key} ${error.message.includes("made this call")}`)), {
    cancellable: true,
  }),
  protects: text(async (key, { call }) => call("back.notifies", `${key} ${await call("back.outlasts", key)}`), { cancellable: false }),
  overlaps: text(nests, { concurrentCalls: 2 }),
  stalls: text((value, message) => message.call("back.hangs", value), { timeoutMs: 50, retries: 1, backoffMs: 1, concurrentCalls: 2 }),
  enqueues: text(async (gateway) => {
    const client = new PalmClient(gateway);
    return (await client.enqueue("back.echo", "nested").finally(() => client.close())).id;
  }),
  wraps: text((route, message) => calls(route, message).catch((cause) => fail(new Error("outer", { cause: new Error("inner", { cause }) })))),
  gathers: text((route, message) => Promise.any([calls(route, message)])),
  *breaks(size) {
    yield* ["a", "b".repeat(Number(size)), "c"];
    throw new RangeError("no more");
  },
  number: { takes: "json", returns: "json", run: (value) => value },
  waits: text((delay, { tries }) => (tries === 1 ? fail(new Retry("later", { delayMs: Number(delay) })) : String(tries)), {
    retries: 1,
    backoffMs: 3_600_000,
    retryOn: never,
  }),
  resumes: text((rows, { progress: checkpoint, setProgress, tries }) => {
    for (let row = 1; row <= Number(rows); row++) setProgress(checkpoint === undefined ? row : `ñ ${row}`);
    return tries === 1 ? fail(new Retry("later")) : String(checkpoint ?? -1);
  }, { retries: 1, backoffMs: 10 }),
  tallies: text(async (rows, { progress: checkpoint, setProgress, store, id }) => {
    let total;
    for (let row = checkpoint ?? 0; row < Number(rows); row++) {
      total = await store.increment(id);
      if (checkpoint === undefined && row === 5) throw new Retry("later");
      setProgress(row + 1);
    }
    return String(total);
  }, { retries: 1, backoffMs: 10 }),
  insists: text((reason) => fail(new Retry(reason)), { retries: 1, backoffMs: 10, retryOn: never }),
  unretried: text((reason) => fail(new Retry(reason, { delayMs: 0 }))),
  capped: text((reason, { tries }) => (tries <= 20 ? fail(new Error(reason)) : String(tries)), { retries: 20, backoffMs: 5, maxBackoffMs: 5 }),
  limited: text((value) => value, { rate: "10/s" }),
};

async function perform(client, action, name, { payload = "", timeout = 60, delay, at, expires, keep, trace, ...options }) {
  if (action === "call") {
    return client.call(name, payload, { returns: "text" });
  }
  if (action === "abandon") {
    const controller = new AbortController();
    const call = client.call(name, payload, { signal: controller.signal });
    await client.call("back.awaits", `${payload} started`);
    controller.abort();
    return call.then(never, () => true);
  }
  if (action === "enqueue") {
    const times = { delayMs: delay && delay * 1000, at: at && new Date(at * 1000), expiresMs: expires && expires * 1000, keepMs: keep && keep * 1000 };
    const { key_rate: keyRate, ...others } = options;
    return (await client.enqueue(name, payload, { ...others, ...times, keyRate, trace: trace && Buffer.from(trace, "hex") })).id;
  }
  if (action === "progress" || action === "limit" || action === "stage") {
    return (await client.task(name).info())[action];
  }
  if (action === "replay") {
    return client.task(name).replay(options);
  }
  if (action === "info") {
    const { route, priority, key, attempts, dueAt, finishedAt, expiresAt, error } = await client.task(name).info();
    return [route, priority, key, attempts, dueAt && dueAt / 1000, expiresAt && Math.round((expiresAt - finishedAt) / 1000), error?.name];
  }
  return client.task(name)[action]({ returns: "text", timeoutMs: timeout * 1000 });
}

const urls = process.argv.slice(2);
if (urls.length === 0) {
  serve("table", functions);
} else {
  const client = new PalmClient(urls);
  for await (const line of createInterface({ input: process.stdin })) {
    const outcome = await perform(client, ...JSON.parse(line)).then(
      (value) => [value],
      (error) => (error instanceof PalmError ? [error.name, error.definite, error.cause, error.retryAfterMs / 1000, error.message] : fail(error)),
    );
    console.log(JSON.stringify(outcome));
  }
  client.close();
}
