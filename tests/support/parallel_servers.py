"""One server of each parallel kind, each with the functions `add_pid` and `time_left`.

`add_pid` takes `MILLISECONDS|`, sleeps that long, and appends the pids of all processes that worked on the message.
`time_left` returns the seconds until the message's deadline. The servers work with `palm run parallel_servers.py:Class`
and in the simulator.
"""

import asyncio
import os
import time

from palm import ButterflyServer, ReduceServer, RegisteredServer, ScatterGatherServer


def work(payload):
    """Sleep for the time in the payload, and return the payload with this process's pid added."""
    pause, _, names = payload.partition(b"|")
    time.sleep(int(pause) / 1000)
    return pause + b"|" + b",".join(sorted({*names.split(b","), b"%d" % os.getpid()} - {b""}))


class Front(RegisteredServer):
    async def doze(self, payload):
        await asyncio.sleep(0.3)
        return payload

    def add_pid(self, payload):
        return work(payload)


class TermRecorder(ButterflyServer):
    """A server whose single instance is both leader and worker."""

    def __init__(self):
        self.seen_terms = []

    def on_term(self, term):
        self.seen_terms.append(b"%d" % term)

    def terms(self, payload):
        return b" ".join(self.seen_terms)


class Butterfly(ButterflyServer):
    def add_pid(self, payload):
        return work(payload)

    def time_left(self, payload):
        return b"%.3f" % self.message.deadline_s


class Shards(ScatterGatherServer):
    def scatter(self, payload):
        yield payload
        yield payload

    def add_pid(self, payload):
        return work(payload)

    def time_left(self, payload):
        return b"%.3f" % self.message.deadline_s

    def gather(self, results):
        return b",".join([results[0], *(result.partition(b"|")[2] or result for result in results[1:])])


class Eights(ReduceServer):
    """A reducer that emits one result for every eight messages."""

    every = 8

    def add_pid(self, one, other):
        return work(one + b"," + other.partition(b"|")[2])

    def time_left(self, one, other):
        """Return the smallest remaining time of any fold. Partial results belong to the job, and have their own
        deadline.
        """
        seen = [float(each) for each in (one, other) if b"|" not in each]
        return b"%.3f" % min([self.message.deadline_s, *seen])
