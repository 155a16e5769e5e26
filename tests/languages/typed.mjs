/** The servers and the client of test_typed.py. The first argument selects one. */

import { PalmClient } from "../../javascript/palm.js";
import { Output, serve } from "../../javascript/server.js";

const json = (run, options) => ({ takes: "json", returns: "json", run, ...options });

const shop = {
  upper: { takes: "text", run: (text) => text.toUpperCase() },
  order: json((order) => order, { retries: 2 }),
  split: { takes: "text", returns: "json", run: (line) => line.split(" ") },
  count: json(function* (end) {
    for (let i = 0; i < end; i++) yield i;
  }),
  inverse: json((number) => 1 / number),
  lossy: json((kind) => ({ value: { map: new Map(), bytes: Buffer.of(1), hole: [undefined], date: new Date(NaN) }[kind] })),
  numbered: json((numbers, messages) => numbers.map((one, i) => [one, messages[i].sequence]), { batch: 8 }),
  add: json(({ a, b = 10 }) => a + b),
  async save(value, message) {
    await message.store.put("key", value);
    return `${await message.store.get("key")}${await message.call("shop.add", { a: 2, b: 3 }, { returns: "json" })}`;
  },
};

async function callShop(url) {
  const client = new PalmClient(url);
  console.log(await client.call("shop.upper", "tar", { returns: "text" }));
  console.log(await client.call("shop.add", { a: 2, b: 3 }, { returns: "json" }));
  console.log((await client.call("shop.split", "two boats", { returns: "json" }))[1]);
  for await (const result of client.job("shop.order", [{ item: "tar", prices: [1.5], stock: {} }])) {
    console.log(result.json().prices[0]);
  }
  await client.call("shop.upper", "tar", { returns: "json" }).catch((error) => console.log(error.name));
  client.close();
}

const name = process.argv[2];
if (name === "shop") {
  serve(name, shop);
} else if (name === "concat") {
  const functions = { key: { takes: "json", run: () => "" }, merge: json((one, other) => [...one, ...other].sort()) };
  serve(name, functions, { kind: "ReduceServer" });
} else if (name === "squares") {
  const functions = { scatter: json((all) => all), square: json((one) => one * one), gather: json((all) => all) };
  serve(name, functions, { kind: "ScatterGatherServer" });
} else if (name === "fork") {
  function* sides(number) {
    yield new Output("left", [number]);
    yield new Output("right", [-number]);
  }
  serve(name, { sides: json(sides) }, { kind: "SourceServer" });
} else if (name === "meet") {
  serve(name, { both: json((parts) => parts) }, { kind: "SinkServer", join: "zip" });
} else if (name === "unservable") {
  serve(name, { echo: { ...JSON.parse(process.argv[3]), run: (text) => text } });
} else {
  await callShop(name);
}
