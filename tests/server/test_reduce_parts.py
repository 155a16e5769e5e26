"""A reduction gets the same result whether parts arrive packed or one by one, and however batches share tables."""

from __future__ import annotations

import time

import pytest

from palm import HandlerFailed, ReduceServer, RegisteredServer
from palm.core.message import Header, JobId, Peer, Split, Status
from palm.core.route import parse_route
from palm.core.server.spread import CHUNK_RESULTS, MAX_PACKED_BYTES, spread
from palm.testing.simulate import simulate


class Letters(RegisteredServer):
    def of(self, message):
        """Yield the message's number under two keys. Every seventh message is too large to be packed."""
        number = int(message)
        yield from (b"a%d" % number, b"b%d" % number, b"a%d" % -number)
        if number % 7 == 0:
            yield b" " * MAX_PACKED_BYTES


class Concatenate(ReduceServer):
    def key(self, payload):
        if payload == b"b13":
            raise ValueError("unlucky")
        return payload[:1]

    def both(self, one, other):
        return b" " if one.isspace() else one + other


def expected(numbers) -> list[bytes]:
    return [b"".join(b"a%da%d" % (n, -n) for n in numbers), b"".join(b"b%d" % n for n in numbers), b" "]


@pytest.mark.parametrize(
    ("seed", "reducers", "crashed"), [(1, 1, ""), (2, 3, ""), (3, 3, "letters[0]"), (4, 3, "join[1]")]
)
def test_parts_are_folded_in_order_and_a_failure_stays_with_its_message(seed: int, reducers: int, crashed: str) -> None:
    with simulate(Letters, name="letters", instances=2, seed=seed, service_s=0.001) as sim:
        sim.serve(Concatenate, name="join", instances=reducers, service_s=0.002)
        client = sim.client(timeout=60)
        list(client.map([b"1"], ["letters.of", "join.both"]))
        if crashed:
            sim.at(sim.now + 0.005, lambda: sim.crash(crashed))
        job = client.job([b"%d" % n for n in range(1, 21)], ["letters.of", "join.both"], errors="yield")
        outcomes = list(client.submit(job))
    [error] = [outcome for outcome in outcomes if not isinstance(outcome, bytes)]
    assert isinstance(error, HandlerFailed) and error.sequence == 12
    assert [outcome for outcome in outcomes if outcome is not error] == expected([n for n in range(1, 21) if n != 13])
    assert tuple(job.ledger) == (20, 19, 1, 0, 0, 0)


class Uneven(RegisteredServer):
    def echo(self, message):
        time.sleep(0.03 if int(message) % 50 == 49 else 0.0005)
        return message


def test_slow_message_does_not_reorder_the_messages_behind_it() -> None:
    """The messages behind a slow one return to the queue, so that other jobs can run. They must keep their order,
    because a reducer starts a new partial result for each message that arrives out of order.
    """
    messages = [b"%d" % n for n in range(200)]
    with simulate(Uneven, name="uneven", seed=1) as sim:
        assert list(sim.client().map(messages, "uneven.echo")) == messages


def test_packed_results_of_a_batch_leave_together() -> None:
    """Otherwise the next batch would overtake some of them, and the reducer would need more partial results."""
    header = Header(JobId(Peer("client"), 1, 1), parse_route(["letters.of", "join.both"]), 0)
    split = Split(0, (1,) * CHUNK_RESULTS, (b"a",) * CHUNK_RESULTS)
    [chunk] = spread(header, range(3), [split] * 3, [Status.MANY] * 3, 0, may_pack=True)
    assert [list(sequences) for sequences, _, _ in chunk.values()] == [[0, 1, 2]]


class Amounts(ReduceServer):
    def key(self, amount):
        return int(amount) % 1  # fails for text, and otherwise gives a key that needs a return hint

    def add(self, one, other):
        return b"%d" % (int(one) + int(other))


class CheckedAmounts(Amounts):
    def key(self, amount):
        return str(super().key(amount))


def test_payload_rejected_by_key_fails_alone_even_at_the_start_of_a_partial_result() -> None:
    """Messages 0 and 3 would start a partial result, so the reduce function would first see them with a later one."""
    with simulate(CheckedAmounts, name="sum", seed=1) as sim:
        outcomes = list(sim.client().map([b"x", b"1", b"x", b"x", b"2", b"4"], "sum.add").outcomes())
    assert sorted(outcome.sequence for outcome in outcomes if outcome.error) == [0, 2, 3]
    assert [result for outcome in outcomes for result in outcome.results] == [b"7"]


def test_key_of_another_type_asks_for_a_return_hint() -> None:
    with simulate(Amounts, name="sum", seed=1) as sim, pytest.raises(HandlerFailed, match="returned int.*return hint"):
        list(sim.client().map([b"1"], "sum.add"))
