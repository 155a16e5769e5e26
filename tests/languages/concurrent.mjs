/** A replacement for javascript/examples/words.js whose calls overlap. Each result depends on their order. */

import { serve } from "../../javascript/server.js";

let finished = 0;

async function count(line, { store }) {
  await store.get("any");
  return String(++finished);
}

serve("words", { count: { concurrentCalls: 4, run: count } });
