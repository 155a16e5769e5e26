"""Fan-out never mixes the results of two executions of one message."""

from __future__ import annotations

import uuid

from palm import RegisteredServer
from palm.testing.simulate import simulate
from tests.support.planted import planted

PARTS = 200
"""More parts than fit in one frame, so that only some of them may arrive."""


class Marked(RegisteredServer):
    """Tags each part with the execution that produced it."""

    def split(self, message):
        mark = uuid.uuid4().bytes
        for number in range(PARTS):
            yield mark + message + b"%d" % number

    def on(self, message):
        return message


def marks_of_messages(seed: int) -> list[set[bytes]]:
    """Kill splitters while parts are in transit, and return the executions that each message's results came from."""
    with simulate(Marked, name="split", instances=3, seed=seed, service_s=0.002) as sim:
        sim.serve(Marked, name="on", instances=2, service_s=0.001)
        client = sim.client()
        for moment, name in ((0.15, "split[0]"), (0.16, "on[0]"), (0.30, "split[1]")):
            sim.at(moment, lambda name=name: sim.crash(name))  # type: ignore[misc]  # bound now
        job = client.job([b"%03d" % number for number in range(2)], ["split.split", "on.on"], ordered=True)
        results = list(client.submit())
        assert job.ledger.delivered == 2 and len(results) == 2 * PARTS
    return [{part[:16] for part in results[first : first + PARTS]} for first in range(0, len(results), PARTS)]


def test_retry_that_splits_again_is_not_mixed_with_the_first_execution() -> None:
    """This holds even if some parts of the first execution had already arrived."""
    assert all(len(marks) == 1 for marks in marks_of_messages(0))


def test_without_the_execution_in_the_path_two_attempts_are_mixed() -> None:
    """This planted bug shows that the previous test can fail."""
    with planted("executions-mixed"):
        assert any(len(marks) > 1 for marks in marks_of_messages(0))
