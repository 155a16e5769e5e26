"""Keys that are equal in Python are one key of a stream, under one of their spellings."""

from __future__ import annotations

import json
from collections import Counter
from datetime import datetime
from decimal import Decimal

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from palm import Files, KeyedServer, Window, WindowedServer
from palm.named_jobs.stored_records import RecordKind
from palm.payloads.json_codec import encode_json
from palm.testing import Simulation
from palm.wire.streams import Reply

KEYS = [
    *(Decimal("7.5"), Decimal("7.50"), 7.5, Decimal("0.1"), 0.1),
    *(1, 1.0, True, Decimal("1.00"), 0, -0.0, "a", None),
    *(("a", 1), ("a", 1.0), ("a", Decimal("2.50")), ("a", 2.5)),
    *map(datetime.fromisoformat, ["2026-12-30T12:00Z", "2026-12-30T14:00+02:00", "2026-12-30T12:00"]),
]


class Counts(KeyedServer):
    def key(self, index: int):
        return KEYS[index]

    def add(self, count: int | None, index: int) -> tuple[int, None]:
        return (count or 0) + 1, None


class Sums(WindowedServer):
    window = Window(10)

    def key(self, event: list[int]):
        return KEYS[event[0]]

    def time(self, event: list[int]) -> float:
        return 1

    def add(self, one: list[int], other: list[int]) -> list[int]:
        return one + other


def run_nights(sim, nights, after_first=lambda: None):
    """Count the keys at these indexes, with a run of the job for each list."""
    sim.serve(Counts, name="counts")
    client = sim.client()
    for number, indexes in enumerate(nights):
        (sim.folder / f"{number}.jsonl").write_text("".join(f"{index}\n" for index in indexes))
        run = client.run("job", Files(sim.folder / "*.jsonl", incremental=True), "counts.add")
        if not number:
            after_first()
    return run.stream


@settings(max_examples=15, deadline=None)
@given(st.lists(st.lists(st.integers(0, len(KEYS) - 1), min_size=1, max_size=12), min_size=2, max_size=2))
def test_keyed_stream_counts_like_a_dict_across_runs(nights):
    expected = Counter(KEYS[index] for indexes in nights for index in indexes)
    with Simulation(seed=1) as sim:
        stream = run_nights(sim, nights)
        assert [stream.state(key, returns=int) for key in KEYS] == [expected.get(key) for key in KEYS]
        assert len(list(stream.states())) == len(expected)


@pytest.mark.parametrize("step", [1, -1])
def test_window_has_one_result_for_equal_keys_in_one_of_their_spellings(sim, step):
    sim.serve(Sums, name="sums")
    indexes = range(len(KEYS))[::step]
    run = sim.client().run("job", [[index] for index in indexes], "sums.add")
    results = [json.loads(result) for outcome in run.outcomes() for result in outcome.results]
    expected = {}
    for index in indexes:
        expected.setdefault(KEYS[index], []).append(index)
    assert sorted(result["value"] for result in results) == sorted(expected.values())
    for result in results:
        assert result["key"] in [json.loads(encode_json(KEYS[index])) for index in result["value"]]


def test_stream_of_an_earlier_release_keeps_its_spellings_apart(sim):
    def forget_spellings():
        with sim.journal.transaction() as tx:
            tx.execute("DELETE FROM palm_stream_states WHERE stage = ?", [int(RecordKind.KEY_SPELLINGS)])

    stream = run_nights(sim, [[1], [0, 1]], forget_spellings)
    assert dict(stream.states(returns=int)) == {"7.5": 1, "7.50": 2}


@pytest.mark.parametrize("old_night", [0, 1])
@pytest.mark.parametrize("keys", [[1.0], [("a", 1.0)], [0, 1.0]])
def test_key_keeps_its_state_when_the_servers_are_upgraded(sim, monkeypatch, old_night, keys):
    """The servers of one night report no identities, like those of 0.16.0."""
    indexes = [list(map(repr, KEYS)).index(repr(key)) for key in keys]
    sim.serve(Counts, name="counts")
    client = sim.client()
    for night in range(3):
        events = [KEYS.index("a")] if night < old_night else indexes[-1:] if old_night else indexes
        (sim.folder / f"{night}.jsonl").write_text("".join(f"{index}\n" for index in events))
        with monkeypatch.context() as patch:
            if night == old_night:
                patch.setattr("palm.runtime.user_code.streams.Reply", lambda states, identities: Reply(states=states))
            run = client.run("job", Files(sim.folder / "*.jsonl", incremental=True), "counts.add")
    assert run.stream.state(keys[-1], returns=int) == 3 - old_night
