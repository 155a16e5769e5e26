/** Counts the words in a line, or splits it into words. Try `palm run words.js`, then `palm call words.count 'two boats'`. */

import { serve } from "../server.js";

const words = (line) => line.split(/\s+/).filter(Boolean);

serve("words", {
  count: { takes: "text", returns: "json", run: (line) => words(line).length },
  split: { takes: "text", run: words },
});
