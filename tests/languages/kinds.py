"""The Python counterpart of Kinds.java."""

import time

import palm
from palm import PartFailed, ReduceServer, ScatterGatherServer, SinkServer, SourceServer


class Parts(ScatterGatherServer):
    partial, part_deadline = "show", 5.0

    @palm.function(process=True)
    def scatter(self, message):
        for one in message:
            yield bytes([one])

    @palm.function(process=True, concurrency=2)
    def letters(self, part):
        if part == b"!":
            raise ValueError("no letter")
        if part == b"~":
            time.sleep(60)
        return part if part.isalpha() else None

    @palm.function(process=True)
    def gather(self, results):
        return b"".join(
            b"(%d %s)" % (r.part, r.kind.encode()) if isinstance(r, PartFailed) else r or b"-" for r in results
        )


class Fork(SourceServer):
    outputs = {"sides": ["left", "right"]}

    @palm.function(process=True)
    def sides(self, message):
        yield "left", message
        yield "right", message

    @palm.function(process=True)
    def breaks(self, message):
        yield "right", message
        raise ValueError("no more")


class Meet(SinkServer):
    join = "zip"

    @palm.function(process=True)
    def show(self, parts):
        return b"+".join(part or b"-" for part in parts)


class Total(ReduceServer):
    def key(self, payload):
        if b"!" in payload:
            raise ValueError("it cannot be added")
        return payload[:1]

    @palm.function(process=True)
    def add(self, one, other):
        return one + b"|" + other
