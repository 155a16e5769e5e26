/** Calls the Python server in examples/single/shout.py: `node javascript/examples/shout.js http://127.0.0.1:8080/`. */

import { PalmClient } from "../palm.js";

const client = new PalmClient(process.argv.slice(2));
console.log(await client.call("shout.loud", "harbour", { returns: "text" }));

for await (const result of client.job("shout.loud", ["two", "boats"])) {
  console.log(result.message, result.text());
}
client.close();
