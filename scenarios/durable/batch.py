"""The server and the programs of the batch scenarios. Each program checks the journal against a serial computation."""

import time
from collections.abc import Iterator
from contextlib import suppress

from palm import Connector, JobTakenOver, RegisteredServer

COUNT = 120


class Orders(RegisteredServer):
    def lines(self, order: int) -> Iterator[str]:
        if order % 40 == 13:
            raise ValueError(f"order {order} is invalid")
        for line in range(order % 3):
            yield f"{order}.{line} {self.message.id}"


class Queue:
    """A source that delivers its orders over three seconds, with ids of its own."""

    def __init__(self, client):
        self.client = client

    def read(self, position):
        start = 0 if position is None else position + 1
        time.sleep(0.25)
        return [(order, order) for order in range(start, min(COUNT, start + 10))] or None

    def ack(self, position):
        ended = {outcome.payload for outcome in self.client.named_jobs.outcomes("orders")}
        assert ended >= set(range(position + 1)), f"order {position} was acknowledged before its commit"


class Lines(Connector):
    """A table in the journal's database. It has no unique key, so a repeated write would show."""

    def open(self, job):
        self.journal = job.journal

    def is_in(self, journal):
        return True

    def write_in(self, tx, output):
        tx.execute("CREATE TABLE IF NOT EXISTS lines (line BYTEA)")
        tx.executemany("INSERT INTO lines VALUES (?)", [(line,) for line in output.payloads])


class Topic(Connector):
    """A sink outside the journal's transaction, which replaces an output that is written again."""

    def open(self, job):
        self.journal = job.journal

    def write(self, output):
        with self.journal.transaction() as tx:
            tx.execute("CREATE TABLE IF NOT EXISTS topic (output TEXT, line BYTEA)")
            tx.execute("DELETE FROM topic WHERE output = ?", [output.id])
            tx.executemany("INSERT INTO topic VALUES (?, ?)", [(output.id, line) for line in output.payloads])


def main(client):
    run = client.run("orders", Queue(client), "orders.lines", into=[Lines(), Topic()], max_failures=None)

    valid = [order for order in range(COUNT) if order % 40 != 13]
    expected = [f"{order}.{line} {order}".encode() for order in valid for line in range(order % 3)]
    assert tuple(run.ledger) == (COUNT, len(valid), COUNT - len(valid), 0, 0, 0), run.ledger
    assert [outcome.payload for outcome in run.outcomes()] == list(range(COUNT))
    assert [line for outcome in run.outcomes() for line in outcome.results] == expected
    with client._core.journal.transaction(read_only=True) as tx:
        for table in ("lines", "topic"):
            assert sorted(line for (line,) in tx.execute(f"SELECT line FROM {table}")) == sorted(expected), table


def until_taken_over(client):
    with suppress(JobTakenOver):
        main(client)
        raise AssertionError("the job continued after another process had taken it over")
