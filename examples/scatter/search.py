"""Full-text search: each query runs on all shards in parallel, and does not wait for a shard that hangs.

palm run examples/scatter/search.py --workers 2
palm call search.find harbour
"""

import asyncio
from pathlib import Path

from palm import PartFailed, ScatterGatherServer, run_server

LINES = (Path(__file__).parents[1] / "text" / "harbour.txt").read_bytes().splitlines()
SHARDS = [LINES[at : at + 9] for at in range(0, len(LINES), 9)]


class Search(ScatterGatherServer):
    partial = "show"  # tell `gather` which shards failed
    part_deadline = 0.5

    def scatter(self, query):
        """Yield one part per shard, with the shard's number and the query."""
        for number in range(len(SHARDS)):
            yield b"%d %s" % (number, query)

    async def find(self, part):
        """Return the lines of one shard that contain the word."""
        number, word = part.split(b" ", 1)
        return b"\n".join(line for line in await self.read(int(number)) if word.lower() in line.lower())

    async def read(self, number):
        return SHARDS[number]

    def gather(self, results):
        """Return a summary line, followed by the matching lines in their original order."""
        found = [line for result in results if isinstance(result, bytes) for line in result.splitlines()]
        missing = sum(isinstance(result, PartFailed) for result in results)
        head = b"%d lines in %d of %d shards" % (len(found), len(results) - missing, len(results))
        return b"\n".join([head, *found])


class Stuck(Search):
    """The same server with a bad disk: shard 2 hangs on every tenth query."""

    async def read(self, number):
        if number == 2 and self.message.sequence % 10 == 9:
            await asyncio.sleep(3600)
        return SHARDS[number]


if __name__ == "__main__":
    run_server(Search, "search", ["find"])
