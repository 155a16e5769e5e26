"""A client or instance that lacks a flag or field of 0.16.0 is refused, and neither gets nor causes a wrong result."""

from __future__ import annotations

import json
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from random import Random

import msgspec
import pytest

import palm
from palm import Files, KeyedServer, ReduceServer
from palm.core.client import reduction_merge
from palm.errors import BadFrame, BadRequest, MessageFailed, PalmError
from palm.runtime.user_code import builtins
from palm.testing import simulate
from palm.wire import fold, streams
from palm.wire.palm_pb2 import Fold
from palm.wire.streams import NO_TIMER, Advance, Description, KeyState, Reply, StreamRequest
from tests.named_jobs.streams.test_timers import Alarms
from tests.released.trees import PREVIOUS, copy_for_release, script_of
from tests.server.test_map_reduce import run, vary_limits
from tests.server.test_map_reduce_finish import finishing
from tests.support import stateful_kinds
from tests.support.cluster import cluster

REFUSAL = "runs a release of PALM older than 0.16.0"

EVENT = {"ids": ["first"], "events": [b'["a", 1]'], "slots": [0]}
ADVANCE = Advance([0], [KeyState(b'"a"')], "timer.", NO_TIMER, is_event_applied=False, max_steps=None)
REQUESTS_OF_PREVIOUS_RELEASE = [
    ("last.keep", StreamRequest("describe"), ["accepts_timers"]),
    ("alarms.set", StreamRequest("describe"), ["accepts_timers"]),
    ("last.keep", StreamRequest("classify", **EVENT), ["accepts_bare_results", "accepts_pieces"]),
    ("last.keep", StreamRequest("apply", states=[None], **EVENT), ["accepts_bare_results", "accepts_pieces"]),
    ("alarms.set", StreamRequest("advance", advance=ADVANCE, **EVENT), ["accepts_pieces"]),
]
"""Each operation, with the only flags that a client of 0.16.0 sets for it."""


class Last(KeyedServer):
    def key(self, event: list) -> str:
        return event[0]

    def keep(self, state: int | None, event: list) -> tuple[int, int | None]:
        return event[1], state


def payload_with(request: StreamRequest, flags: list[str]) -> bytes:
    return streams.REQUEST_PREFIX + streams.encode(msgspec.structs.replace(request, **dict.fromkeys(flags, True)))


@pytest.mark.parametrize(("route", "request_", "flags"), REQUESTS_OF_PREVIOUS_RELEASE)
def test_stream_request_needs_exactly_the_flags_of_the_previous_release(route, request_, flags):
    with simulate(Last, name="last") as sim:
        sim.serve(Alarms, name="alarms")
        client = sim.client()
        answer = client.call(route, payload_with(request_, flags))
        if request_.operation == "describe":
            assert not streams.decode_description(answer).is_from_old_server
        else:
            assert streams.decode_reply(answer).answered == 1
        for missing in flags:
            with pytest.raises(PalmError, match=f"its client {REFUSAL}"):
                client.call(route, payload_with(request_, [flag for flag in flags if flag != missing]))


@pytest.mark.parametrize(("route", "request_", "flags"), REQUESTS_OF_PREVIOUS_RELEASE)
def test_stream_request_has_the_flags_that_the_previous_release_reads(route, request_, flags):
    sent = msgspec.msgpack.decode(streams.encode_request(request_).removeprefix(streams.REQUEST_PREFIX))
    assert all(sent[flag] is True for flag in flags)


def test_timed_server_tells_a_job_that_takes_it_for_a_keyed_one_to_start_again():
    with simulate(Alarms) as sim, pytest.raises(PalmError, match="has become a TimedServer .* start the job again"):
        sim.client().call("alarms.set", streams.encode_request(StreamRequest("apply", states=[None], **EVENT)))


@pytest.mark.parametrize(("answer", "field"), [(Description, "has_rate"), (Reply, "took_ns")])
def test_old_stream_server_stops_the_job_without_failing_an_event(answer, field, monkeypatch):
    def encode_without_field(value: object) -> bytes:
        fields = msgspec.msgpack.decode(msgspec.msgpack.encode(value))
        if isinstance(value, answer):
            del fields[field]
        return msgspec.msgpack.encode(fields)

    events = [["a", 1], ["a", 2], ["a", 3]]
    with simulate(Last, name="last") as sim:
        with monkeypatch.context() as patch, pytest.raises(BadRequest, match=f"an instance of last {REFUSAL}"):
            patch.setattr(streams, "encode", encode_without_field)
            sim.client().run("job", events, "last.keep")
        finished = sim.client().run("job", events, "last.keep", returns=int)
        assert [outcome.results for outcome in finished.outcomes()] == [[], [1], [2]]


def test_server_that_reports_no_column_types_is_refused(monkeypatch):
    describe = builtins.describe_functions

    def without_columns(*arguments):
        functions = describe(*arguments)
        for function in functions.values():
            del function["columns"]
        return functions

    monkeypatch.setattr(builtins, "describe_functions", without_columns)
    with simulate(Last, name="last") as sim, pytest.raises(BadRequest, match=f"an instance of last {REFUSAL}"):
        sim.client().run("job", [["a", 1]], "last.keep", into=Files(f"{sim.folder}/out.jsonl"))


def test_client_that_would_read_only_the_first_row_of_a_key_is_refused(monkeypatch):
    old_codec = fold.TABLE_CODEC._replace(finish_request_prefix=fold.FINISH)
    monkeypatch.setattr("palm.runtime.client.engine.TABLE_CODEC", old_codec)
    results, [error] = run(finishing(lambda key, total: iter(range(total))), [1, 2], int)
    assert results == [] and f"its client {REFUSAL}" in str(error)


def test_request_to_finish_has_the_flag_that_the_previous_release_reads():
    assert Fold.FromString(fold.TABLE_CODEC.finish_request_prefix) == Fold(finish=True, takes_rows=True)


def test_table_without_identities_passes_the_frame_check_but_is_not_decoded():
    table = Fold(key=[b"a"], value=[b"1"], first=[1]).SerializeToString()
    fold.check_table(table)
    with pytest.raises(BadFrame, match=REFUSAL):
        fold.decode_tables(table)


class Sums(ReduceServer):
    def key(self, number: int) -> str:
        return str(number % 3)

    def add(self, one: int, other: int) -> int:
        return one + other


class SumsInChild(ReduceServer):
    def key(self, number):
        return str(int(number) % 3)

    @palm.function(process=True)
    def add(self, one, other):
        return b"%d" % (int(one) + int(other))


class Totals(palm.MapReduceServer):
    def map(self, number: int) -> Iterator[tuple[int | str, int]]:  # these keys are never sent as columns
        yield number % 3, number

    @palm.function(finish=lambda key, total: total)
    def add(self, one: int, other: int) -> int:
        return one + other


@pytest.mark.parametrize("seed", range(8))
@pytest.mark.parametrize("server", [Sums, SumsInChild, Totals])
def test_any_table_without_identities_fails_the_whole_reduction(server, seed, monkeypatch):
    """The table may be a worker's first, a merged one, or a request, and a worker or the client may decode it."""
    random = Random(seed)
    vary_limits(random, monkeypatch)
    monkeypatch.setattr(reduction_merge, "REQUEST_BYTES", random.choice([60, 10**6]))
    monkeypatch.setattr("palm.core.reduction.folding.MAX_SPAN", 4)
    monkeypatch.setattr("palm.core.reduction.fold_rounds.MAX_SPAN", 4)
    encode, numbers, spoilt = fold._encode_identities, count(), -1

    def encode_identities(identities: list[str]) -> list:
        return [] if identities and next(numbers) == spoilt else encode(identities)

    monkeypatch.setattr(fold, "_encode_identities", encode_identities)
    results, errors = run(server, range(12), int, seed=seed)
    assert (results, errors) == ([18, 22, 26], [])

    numbers, spoilt = count(), random.randrange(next(numbers))
    results, [error] = run(server, range(12), int, seed=seed)
    assert results == [] and isinstance(error, MessageFailed) and REFUSAL in str(error)


@pytest.mark.long
@pytest.mark.parametrize("previous", ["client", "servers"])
def test_previous_release_is_not_refused(previous: str, run_folder: Path, tmp_path: Path):
    command, script = script_of(PREVIOUS, run_folder), stateful_kinds.__file__
    old_script = copy_for_release(script, command, tmp_path / "previous")
    with cluster() as made:
        servers = [f"{old_script if previous == 'servers' else script}:{name}" for name in stateful_kinds.SERVERS]
        made.start("run", *servers, script=command if previous == "servers" else "").wait_for("serves at")
        client = made.start(f"sqlite:///{tmp_path}/journal.db", script=old_script if previous == "client" else script)
        results = json.loads(client.wait_for("results:").partition("results:")[2])
    assert results == [[0, 1, 2, 4], [2, 4], [2, 4], [0, 2, 1, 4]]
