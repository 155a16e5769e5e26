"""The calls per second of 64 coroutines that share an `AsyncClient`, as the request handlers of a web server do.

The baseline is the previous release, so the programs use only the public API.
"""

from __future__ import annotations

import sys
from functools import partial
from pathlib import Path

from bench.figures import Figure, alternate, compared
from bench.processes import REPOSITORY, Fleet, answer_of
from bench.release import ECHO_SERVER, NO_SLOWER, is_no_slower, released_tree

CLIENT = """
import asyncio, sys, time, palm

CALLERS, PAYLOAD = 64, b"x" * 100

async def caller(client, calls):
    for _ in range(calls):
        assert await client.call("work.echo", PAYLOAD) == PAYLOAD

async def main(etcd, calls):
    async with palm.AsyncClient(etcd) as client:
        await asyncio.gather(*(caller(client, calls // 10) for _ in range(CALLERS)))
        begin = time.perf_counter()
        await asyncio.gather(*(caller(client, calls) for _ in range(CALLERS)))
        print(CALLERS * calls / (time.perf_counter() - begin))

asyncio.run(main(sys.argv[1], int(sys.argv[2])))
"""


def measure(*, smoke: bool, rounds: int) -> Figure:
    with released_tree() as release:
        server = release / "work.py"
        server.write_text(ECHO_SERVER)
        run = partial(calls_per_s, server=server, calls_per_caller=10 if smoke else 1_000)
        current, released = alternate(rounds, partial(run, REPOSITORY), partial(run, release))
    return compared("callers", "calls/s", current, released, NO_SLOWER, is_no_slower)


def calls_per_s(source: Path, server: Path, calls_per_caller: int) -> float:
    """Return the rate of a client and a server that run the package in the folder `source`."""
    with Fleet() as fleet:
        etcd, start = fleet.registry(), partial(fleet.program, sys.executable, "-P", PYTHONPATH=str(source))
        start("-m", "palm", "run", f"{server}:Work", "--etcd", etcd)
        return float(answer_of(start("-c", CLIENT, etcd, str(calls_per_caller))))
