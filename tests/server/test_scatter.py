"""Scatter-gather results are always complete under faults."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from palm import PartFailed, ScatterGatherServer
from palm.testing.simulate import Simulation, simulate
from tests.support import patterns
from tests.support.examples import ALL

FOLDER = Path(__file__).parents[2] / "scenarios" / "scatter"

fault_lists = st.lists(
    st.tuples(
        st.integers(0, 400),
        st.sampled_from(["crash", "freeze", "cut"]),
        st.integers(0, 3).map(lambda index: f"parts[{index}]"),
        st.sampled_from([0.3, 2.0, 7.0]),
    ),
    # Limit in docs/guarantees.md: "An instance that is frozen or cut off until its lease expires counts as
    # dead too, so three unrelated faults can make a dead letter of a harmless message."
    max_size=2,
)


@settings(max_examples=40 if ALL else 6, deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(faults=fault_lists, seed=st.integers(0, 1000))
def test_each_message_is_gathered_whole_under_faults(faults: list[tuple[int, str, str, float]], seed: int) -> None:
    """Each part appears once in its position, and nothing leaks."""
    messages = [b" ".join(b"%d" % (number * part) for part in range(number % 7 + 1)) for number in range(14)]
    with simulate(patterns.Parts, name="parts", instances=4, seed=seed, service_s=0.012) as sim:
        client = sim.client(timeout=300)
        for at_ms, kind, target, for_s in faults:
            sim.at(2 + at_ms / 1000, lambda kind=kind, target=target, for_s=for_s: inject(sim, kind, target, for_s))  # type: ignore[misc]  # bound now
        sim.run(1.9)
        job = client.job(messages, "parts.tag", ordered=True)
        assert list(client.submit(job)) == [b"t ".join(message.split()) + b"t" for message in messages]
        assert tuple(job.ledger) == (14, 14, 0, 0, 0, 0)
        sim.run(12)
        assert sim.left_open() == []


def inject(sim: Simulation, kind: str, target: str, for_s: float) -> None:
    if kind == "crash":
        sim.crash(target)
        sim.at(sim.now + for_s, lambda: sim.restart(target))
    elif kind == "freeze":
        sim.freeze(target, for_s)
    else:
        sim.cut(f"{target} <-> *", for_s)


class Lengths(ScatterGatherServer):
    partial = "show"

    def scatter(self, text: str) -> Iterator[str]:
        yield from text.split(" ")

    def measure(self, word: str) -> int | None:
        if word == "bad":
            raise ValueError(word)
        return len(word) or None

    def gather(self, lengths: tuple[int | PartFailed | None, ...]) -> list[int]:
        return [length if isinstance(length, int) else -1 for length in lengths]


def test_type_hints_of_scatter_and_gather_choose_codecs() -> None:
    """Failed and empty parts keep their positions, and are not decoded."""
    with simulate(Lengths, name="lengths", instances=2, seed=1) as sim:
        assert sim.client().call("lengths.measure", "grüße  bad x".encode()) == b"[5,-1,-1,1]"
