/** Valid and invalid uses of the library's types. This file is type-checked but never run. */

import { ApplicationError, PalmClient } from "../../javascript/palm.js";
import { ApplicationError as Answer, Output, PartFailed, Retry, serve } from "../../javascript/server.js";

serve("words", {
  count: (line) => String(line.length),
  split: { run: (line, { log, sequence }) => (log(`${sequence}`), line.toString().split(" ")), retries: 2, timeoutMs: 500 },
  many: { batch: 32, run: (lines, messages) => lines.map((line, i) => (messages[i].tries > 1 ? line : new Error("no"))) },
});
serve("fork", { sides: { outputs: ["left"], run: (one) => new Output("left", one) } }, { kind: "SourceServer" });
serve("total", { key: (one) => one.subarray(1), add: (one, other) => `${one}${other}` }, { kind: "ReduceServer", every: 10 });
serve("meet", { show: (parts) => parts.map((part) => part ?? "-") }, { kind: "SinkServer", join: "zip", consume: true });
serve(
  "parts",
  {
    scatter: (message) => message.toString().split(""),
    letters: async (part) => part,
    gather: (results) => results.map((one) => (one instanceof PartFailed ? one.text : String(one))),
  },
  { kind: "ScatterGatherServer", partial: "show", partDeadlineMs: 500, term: (term, { store }) => store.set(`${term}`, "term") },
);

// @ts-expect-error: a number is not a valid result
serve("words", { count: (line) => line.length });
// @ts-expect-error: only a ReduceServer has `every`
serve("words", { count: (line) => line }, { kind: "SinkServer", every: 10 });
// @ts-expect-error: "both" is not a valid join
serve("meet", { show: (parts) => parts }, { kind: "SinkServer", join: "both" });

const client = new PalmClient("http://127.0.0.1:8080/");
const one: Uint8Array = await client.call("words.count", "two boats", { timeoutMs: 100 });
for await (const result of client.job("words.split", [one], { ordered: true, session: "mine" })) {
  const { message, error }: { readonly message: number; readonly error?: Error } = result;
  console.log(message, error?.name ?? result.text());
}
// @ts-expect-error: undefined is not a payload
client.call("words.count", undefined);

interface Order {
  item: string;
  prices: number[];
}
serve("shop", {
  plain: { retries: 1, run: (payload) => payload.subarray(1) },
  upper: { takes: "text", run: (text) => text.toUpperCase() },
  total: { takes: "json", returns: "json", run: async (order: Order) => order.prices.length },
  lengths: { takes: "text", returns: "json", batch: 8, run: (texts, messages) => texts.map((text, i) => text.length + messages[i].tries) },
  save: async (payload, { store }) => store.put("key", payload),
});
serve("total", { add: { takes: "json", returns: "json", run: (one: number, other: number) => one + other } }, { kind: "ReduceServer" });
serve("fork", { sides: { returns: "json", run: (one) => new Output("left", { size: one.length }) } }, { kind: "SourceServer" });
// @ts-expect-error: a number needs `returns: "json"`
serve("shop", { count: { takes: "text", run: (text) => text.length } });
// @ts-expect-error: text is not a Buffer
serve("shop", { first: { takes: "text", run: (text) => text.subarray(1) } });
// @ts-expect-error: no such encoding
serve("shop", { echo: { takes: "xml", run: (text: string) => text } });

const order: Order = { item: "tar", prices: [1.5] };
const total: number = await client.call<number>("shop.total", order, { returns: "json" });
const upper: string = await client.call("shop.upper", `${total}`, { returns: "text" });
for await (const result of client.job("shop.total", [order])) {
  console.log(upper, result.json<number>().toFixed());
}
// @ts-expect-error: the result is text
const wrong: number = await client.call("shop.upper", "tar", { returns: "text" });

for await (const token of client.stream("model.generate", "hello", { returns: "text", headers: { user: "ann" } })) {
  console.log(token.toUpperCase());
}
serve("visits", {
  count: {
    concurrentCalls: 100,
    async run(_, { store, headers, id, signal }) {
      const small: number = await store.increment(headers.user, 1, { ttlMs: 60_000 });
      const large: bigint = await store.session(id, { ttlMs: 1 }).increment("all", 1n);
      return `${small} ${large} ${signal.aborted} ${await store.compareAndSet("key", await store.get("key"), "new")}`;
    },
  },
});
// @ts-expect-error: a header's value must be a string
client.call("shop.upper", "tar", { headers: { user: 7 } });

serve("mail", { send: { run: () => Promise.reject(new Retry("busy", { delayMs: 500 })), retries: 3, maxBackoffMs: 900, rate: "5/s" } });
const task = await new PalmClient().enqueue("mail.send", { to: "ann" }, { delayMs: 5, key: "acme", keyRate: "2/s", ordered: false, after: ["first"], at: new Date() });
const receipt: string = await task.result({ returns: "text", timeoutMs: 0 });
const retryAfterMs: number | undefined = (await task.info()).error?.retryAfterMs;
// @ts-expect-error: the option is `delayMs`
await new PalmClient().enqueue("mail.send", receipt, { delay: retryAfterMs });

class NoSuchArticle extends Answer {
  static status = 404;
}
serve("blog", { get: () => Promise.reject(new NoSuchArticle("no such article", { details: { slug: "none" } })) });
const failed = (await task.info()).error;
const answer: [number, unknown, string?] | false = failed instanceof ApplicationError && [failed.status, failed.details, failed.handler?.kind];
// @ts-expect-error: the status is an option
new ApplicationError("sold out", 409);
