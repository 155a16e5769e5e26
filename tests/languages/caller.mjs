/** The JavaScript counterpart of Caller.java. */

import { once } from "node:events";
import { readFileSync } from "node:fs";
import { globalAgent } from "node:https";
import { createServer } from "node:net";
import { createInterface } from "node:readline";
import { PalmClient } from "../../javascript/palm.js";

async function serve(socket) {
  socket.on("error", () => {}); // the test has ended
  const lines = createInterface({ input: socket }).on("error", () => {})[Symbol.asyncIterator]();
  const [urls, token, mode, route, ...settings] = (await lines.next()).value.split("\t");
  const options = { returns: "text", headers: {} };
  let limit = Infinity;
  const controller = new AbortController();
  for (const [name, value, second] of settings.map((setting) => setting.split("="))) {
    if (name === "ordered") options.ordered = true;
    else if (name === "once") options.atMostOnce = true;
    else if (name === "timeout") options.timeoutMs = Number(value);
    else if (name === "header") options.headers[value] = second;
    else if (name === "affinity") options.affinity = value;
    else if (name === "limit") limit = Number(value);
    else if (name === "cancel") options.signal = controller.signal;
    else if (name === "trust") globalAgent.options.ca = readFileSync(value);
  }
  const client = new PalmClient(urls.split(","), { token });
  const print = (index, value) => socket.write(`${index} ${value ?? null}\n`);

  if (mode === "job") {
    let job;
    try {
      job = client.job(route, lines, options);
      for await (const result of job) {
        print(result.message, result.error ?? result.text());
      }
    } catch (error) {
      print(-1, error);
    }
    if (job) {
      const counts = Object.entries(job.ledger).map(([name, count]) => `${name}=${count}`);
      socket.write(`Ledger[${counts.join(", ")}]\n`);
    }
  } else if (mode === "calls") {
    const calls = [];
    for await (const line of lines) {
      calls.push(client.call(route, line, options).catch((error) => error));
    }
    for (const [index, call] of calls.entries()) {
      print(index, await call);
    }
  } else {
    for await (const line of lines) {
      try {
        let count = 0;
        for await (const result of client.stream(route, line, options)) {
          if (!print(0, result)) await once(socket, "drain");
          if (options.signal) controller.abort();
          if (++count === limit) break;
        }
      } catch (error) {
        print(-1, error);
      }
    }
  }
  client.close();
  socket.end();
}

const server = createServer({ allowHalfOpen: true }, serve).listen(0, "127.0.0.1", () => console.log(server.address().port));
