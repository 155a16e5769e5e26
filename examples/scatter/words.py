"""Measures each word of a line in parallel, and returns the lengths in order.

palm run examples/scatter/words.py --workers 2
palm call words.count "the quick brown fox"
"""

from palm import ScatterGatherServer, run_server


class Words(ScatterGatherServer):
    def scatter(self, line):
        """Yield one part per word. There must be at least one part, so an empty line yields an empty one."""
        yield from line.split() or [b""]

    def count(self, word):
        return b"%s %d" % (word, len(word))

    def gather(self, results):
        return b", ".join(results)


if __name__ == "__main__":
    run_server(Words, "words", ["count"])
