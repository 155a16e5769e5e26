"""Batches of messages that are copied to branches and joined again."""

from __future__ import annotations

from random import Random

import pytest

from palm.core.delivery.dedup import DedupTable
from palm.core.delivery.joins import JoinInOrder, Zip
from palm.core.delivery.part_collector import PartCollector
from palm.core.delivery.parts import (
    BranchRange,
    FanOut,
    PartGroup,
    concatenate_ids,
    divide,
    divide_each,
    items_at,
    path_of,
)
from palm.core.effect import Invoke, Send
from palm.core.event import BatchReceived, ControlReceived, Finished
from palm.core.message import Batch, Direction, Done, Header, Split, Status
from palm.core.route import parse_route
from palm.core.server import dedup_tables
from palm.core.server.dedup_tables import DedupTables
from palm.core.server.node import ServerNode
from palm.core.server.results import ResultSender
from palm.core.server.state import ServerState
from palm.wire.codec import Codec
from tests.core.nodes import BEGIN, CLIENT, JOB, Server, batch_of, peer_of

ROUTE = parse_route(["one.f", [["two.f"], ["three.f"]], "four.f"])
SOURCE, SINK = Header(JOB, ROUTE, 0), Header(JOB, ROUTE, 3, parts=True)


def source():
    server = Server()
    server.expect("two", "three", "four")
    for name in ("two", "three", "four"):
        server.up(name)
    return server


def sent(server):
    """Return the id, payload and status of everything that was sent, by stage."""
    rows = {}
    for send in server.of(Send):
        batch = send.batch
        rows.setdefault(batch.header.stage, []).extend(zip(batch.sequences, batch.outcomes(), strict=True))
    return rows


def test_single_results_are_copied_to_every_branch_and_other_outcomes_are_not() -> None:
    server = source()
    server.receive(0, 1, 2, 3, header=SOURCE)
    (invoke,) = server.of(Invoke)
    payloads = [b"a", b"", Split(9, (2,), (b"named",)), b"d"]
    server.post(Finished(invoke.invoke_id, [0, 1, 2, 3], payloads, [Status.OK, Status.EMPTY, Status.MANY, Status.OK]))
    rows = sent(server)
    fork = path_of(rows[1][0][0])[0].fork
    first, last = divide(0, 0, fork, 2), divide(3, 0, fork, 2)
    assert rows[1] == [(first[0], (b"a", 0)), (last[0], (b"d", 0))]
    assert dict(rows[2]) == {first[1]: (b"a", 0), 2: (b"named", 0), last[1]: (b"d", 0)}
    assert rows[3] == [(1, (b"", Status.EMPTY))]


def test_copies_keep_their_ids_when_resent_but_not_when_the_function_runs_again() -> None:
    """A sink could otherwise run twice, or join the branches of two executions."""
    server, attempts = source(), []
    for _ in range(2):
        server.post(BatchReceived(CLIENT, Batch(SOURCE, 0, range(20), [b"x"] * 20)))
        (invoke,) = server.of(Invoke)
        server.post(Finished(invoke.invoke_id, range(20), [b"y"] * 20, None))
        attempts.append(sent(server))
        server.forget()
        server.receive(*range(5, 8), header=SOURCE)
        assert sent(server) == {stage: rows[5:8] for stage, rows in attempts[-1].items()} and not server.of(Invoke)
        server.node._forget_job(JOB)
        for stage, name in ((1, "two"), (2, "three")):
            server.post(ControlReceived(peer_of(name), Done(SOURCE.at_stage(stage).flow, 23, succeeded=20)))
        server.forget()
    assert len(attempts[1][1]) == 20 and not set(attempts[0][1]) & set(attempts[1][1])


def test_result_for_branches_is_not_evicted(monkeypatch) -> None:
    """The copies of a second execution would have the same ids."""
    monkeypatch.setattr(dedup_tables, "MAX_CACHED_BYTES", 0)
    for header, is_kept in ((SOURCE, True), (Header(JOB, ROUTE, 3), False)):
        tables, large = DedupTables(), bytes(dedup_tables.LARGE_RESULT_BYTES)
        table = tables.create_table(header)
        table.add_result(0, large)
        tables.limit_cache_size(header, [0], [large])
        assert table.has_message(0) == is_kept


def test_former_leader_gives_its_successor_the_result_for_each_branch() -> None:
    state = ServerState(peer=peer_of("one"), server="one", functions=(), max_in_flight=9, join="arrival", pack=None)
    state.leader = peer_of("one", 1)
    sender = ResultSender(state, None, None)
    table = DedupTable(SOURCE.with_direction(Direction.TO_WORKER, 5))
    [send] = sender.forward(table, SOURCE, [0, 1], [b"a", b""], [Status.OK, Status.EMPTY], None, 0, None)
    batch = send.batch
    assert batch.statuses == [Status.MANY, Status.EMPTY] and batch.payloads[0][1:] == ((1, 2), (b"a", b"a"))


def execution(sequence, fork, random):
    """Return the parts of one execution of the route. The second branch splits some messages again."""
    first, second = divide(sequence, 0, fork, 2)
    return [first, *divide(second, 2, fork, random.choice([1, 1, 3]))]


@pytest.mark.parametrize("seed", range(20))
@pytest.mark.parametrize("make_join", [Zip, JoinInOrder])
def test_join_releases_one_whole_execution_of_each_message(make_join, seed) -> None:
    """Parts arrive in batches, in any order and more than once. A message's second execution may lack a part."""
    random, join, table = Random(seed), make_join(), DedupTable(SINK)
    executions = [[execution(sequence, fork, random) for fork in (1, 2)] for sequence in range(40)]
    arrivals = [part for both in executions for part in both[0] + both[1][random.randrange(2) :]]
    arrivals += random.sample(arrivals, 30)
    random.shuffle(arrivals)
    if seed % 2:
        arrivals.sort(key=lambda part: (part.group.fork, part.group.stage, part.position, part.sequence))
    payload_of = {part: b"%d" % index for index, part in enumerate(arrivals)}
    released = []
    while arrivals:
        count = random.randint(1, 60)
        items, arrivals = arrivals[:count], arrivals[count:]
        batch = batch_of(*items, header=SINK, payloads=[payload_of[part] for part in items])
        for ready in join.add_batch(SINK, table, batch, 0).ready:
            released += zip(ready.sequences, ready.payloads, strict=True)
    if make_join is Zip:
        assert sorted(sequence for sequence, _ in released) == list(range(40))
        for sequence, payloads in released:
            assert payloads in [tuple(map(payload_of.get, parts)) for parts in executions[sequence]]
        assert join.release(table) == []
    else:
        assert all(payload_of[part] == payload for part, payload in released)
        ids = [part for part, _ in released]
        assert len(set(ids)) == len(ids)
        starts = [next(index for index, part in enumerate(ids) if int(part) == sequence) for sequence in range(40)]
        assert starts == sorted(starts)
        for start, both in zip(starts, executions, strict=True):
            assert any(ids[start : start + len(parts)] == parts for parts in both)


def test_zip_fails_only_the_messages_of_a_batch_that_have_a_failed_part() -> None:
    join, table = Zip(), DedupTable(SINK)
    firsts, seconds = zip(*(divide(sequence, 0, 9, 2) for sequence in range(4)), strict=True)
    statuses = [Status.OK, Status.FAILED, Status.EMPTY, Status.EMPTY]
    assert not join.add_batch(SINK, table, batch_of(*firsts, payloads=[b"a"] * 4, statuses=statuses), 0).ready
    batch = batch_of(*seconds, payloads=[b"b"] * 4, statuses=[0, 0, 0, Status.EMPTY])
    [ready] = join.add_batch(SINK, table, batch, 0).ready
    assert ready.outcomes() == [((b"a", b"b"), 0), (b"a", Status.FAILED), ((None, b"b"), 0), (b"", Status.EMPTY)]


def test_collector_discards_the_parts_of_ended_messages() -> None:
    collector, group = PartCollector(), PartGroup((), 0, 9, 2)
    collector.add(group, range(4), [0] * 4, "abcd")
    collector.forget(3)
    assert collector.incomplete() == [(group, 3)]
    assert collector.add(group, [3], [1], "e") == ([3], [("d", "e")]) and not collector.incomplete()


def branch(sequences, position=0):
    return items_at(sequences, (FanOut(0, 9, position, 2),))


def test_branch_range_behaves_like_the_list_of_its_parts() -> None:
    ids, parts = branch(range(5, 45)), [divide(sequence, 0, 9, 2)[0] for sequence in range(5, 45)]
    assert type(ids) is BranchRange and ids == parts and (ids[0], ids[7], ids[-1]) == (parts[0], parts[7], parts[-1])
    for where in (slice(3, 9), slice(-4, None), slice(9, 3), slice(None, None, -2)):
        assert list(ids[where]) == parts[where]
    assert concatenate_ids(ids[:3], ids[3:]).sequences == range(5, 45)
    assert concatenate_ids(ids[:3], ids[4:]) == parts[:3] + parts[4:]
    assert concatenate_ids(ids[:3], branch(range(8, 9), 1)) == [*parts[:3], divide(8, 0, 9, 2)[1]]
    for items in (range(5, 45), ids, parts):
        assert list(zip(*divide_each(items, 1, 7, 3), strict=True)) == [tuple(divide(item, 1, 7, 3)) for item in items]


def test_branch_range_has_the_wire_format_of_its_parts() -> None:
    ids = branch(range(100, 140), 1)
    gapped, mixed = [*ids[:9], *ids[10:]], [*ids[:9], divide(109, 0, 9, 2)[0], *ids[10:]]
    for items in (ids, gapped, mixed):
        [frame], [same] = (Codec().encode([Batch(SINK, 0, one, [b""] * len(one))]) for one in (items, list(items)))
        [decoded], [expected] = Codec().decode(frame), Codec().decode(same)
        assert decoded.sequences == expected.sequences == items
        assert (type(decoded.sequences) is BranchRange) == (items is ids)


@pytest.mark.parametrize("seed", range(30))
def test_table_treats_ranges_of_parts_like_lists(seed) -> None:
    """Both kinds of range overlap with each other and with single parts, before and after they have finished."""
    random, ranged, listed = Random(seed), DedupTable(SINK), DedupTable(SINK)
    for step in range(25):
        start = ranged.floor + random.randrange(-3, 40)
        column = items_at(range(start, start + random.randint(1, 12)), (FanOut(0, 9, random.randrange(2), 8),))
        items = random.choice([column, column, column, [column[0]], divide(start, 0, 9, 8)])
        assert list(ranged.mark_all_running(items)) == list(listed.mark_all_running(list(items)))
        done = items[random.randrange(len(items)) :]
        results, statuses = [b"%d %d" % (step, index) for index in range(len(done))], None
        if random.random() < 0.2:
            statuses = [random.choice([Status.OK, Status.FAILED]) for _ in done]
        recorded = ranged.record_answers(done, results, statuses)
        assert list(recorded) == list(listed.record_answers(list(done), results, statuses))
        watermark = ranged.floor + random.randrange(4)
        for table in (ranged, listed):
            table.record_parts_sent(done, peer_of("four", step % 2))
            table.advance(watermark)
    assert len(ranged) == len(listed) and ranged.messages_at(peer_of("four")) == listed.messages_at(peer_of("four"))
    for part in (part for sequence in range(watermark + 55) for part in divide(sequence, 0, 9, 8)):
        assert ranged.cached_answer(part) == listed.cached_answer(part)
        assert ranged.is_running(part) == listed.is_running(part)


def run_at_sink(server, parts):
    """Deliver parts to a sink, and let it finish. Return the ids that it ran, and the ids that it answered."""
    server.forget()
    server.receive(*parts, header=SINK)
    ran = [item for invoke in server.of(Invoke) for item in invoke.batch.sequences]
    for invoke in server.of(Invoke):
        server.post(Finished(invoke.invoke_id, invoke.batch.sequences, [b"done"] * len(invoke.batch), None))
    return ran, [item for item, _ in sent(server).get(len(ROUTE), [])]


def sink(join):
    server = Server(server="four", linked=False)
    server.node = ServerNode(peer=server.peer, server="four", functions=("f",), join=join, now=BEGIN)
    server.greet(CLIENT)
    return server


@pytest.mark.parametrize("early_parts", [1, 2], ids=["incomplete", "complete"])
@pytest.mark.parametrize("join", ["order", "zip"])
def test_sink_answers_the_resent_parts_of_a_losing_execution(join, early_parts) -> None:
    """The winner's results may be lost, and the instance that gets the resent message may have cached the loser."""
    server, winner, loser = sink(join), divide(1, 0, 1, 2), divide(1, 0, 2, 2)
    run_at_sink(server, [*winner, *loser[:early_parts]])
    assert run_at_sink(server, divide(0, 0, 1, 2))[0][-1] == (winner[-1] if join == "order" else 0)
    assert run_at_sink(server, loser) == ((loser, loser) if join == "order" else ([], [1]))


def test_ordered_sink_ignores_resent_parts_that_wait_or_run() -> None:
    server, first, second = sink("order"), divide(0, 0, 1, 2), divide(1, 0, 1, 2)
    for parts in (second, second, first, first, second):
        server.receive(*parts, header=SINK)
    assert [item for invoke in server.of(Invoke) for item in invoke.batch.sequences] == [*first, *second]
