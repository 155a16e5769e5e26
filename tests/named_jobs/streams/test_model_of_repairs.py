"""Windows end with the counts of a plain loop, whenever an operator resets the watermark, replays or restarts."""

from __future__ import annotations

import json
import time
from collections import Counter
from math import inf
from random import Random

import pytest

from palm import Batch, Window, WindowedServer
from palm.testing import simulate
from tests.support.examples_from_seeds import random_examples
from tests.support.rare_states import reach

SIZE_S = 10


class Interrupted(Exception):
    pass


class Source:
    """Offers events of the form `[time, 1]`, and raises at their end until it is finished."""

    def __init__(self) -> None:
        self.times: list[int] = []
        self.is_finished = False

    def read(self, position: int | None) -> Batch | None:
        time.sleep(0.1)
        if times := self.times[position or 0 :][:2]:
            return Batch([[at, 1] for at in times], (position or 0) + len(times))
        if self.is_finished:
            return None
        raise Interrupted

    def ack(self, position: int) -> None:
        pass


class Sink:
    """Drops a result whose id it knows, and otherwise replaces the count of its window."""

    def __init__(self) -> None:
        self.ids: set[str] = set()
        self.counts: dict[float, int] = {}

    def write(self, output) -> None:
        for id, payload in output:
            if id not in self.ids:
                self.ids.add(id)
                window = json.loads(payload)
                self.counts[window["end"]] = window["value"][1]


class Judge:
    def __init__(self, step_s: int, late_s: int) -> None:
        self.step_s, self.late_s = step_s, late_s
        self.watermark = self.highest = -inf
        self.counts = Counter[int]()
        self.late: list[tuple[int, list[int]]] = []
        """The time of each late event, and the ends of the windows that it has missed."""

    def add(self, at: int, *, is_reset_earlier: bool) -> None:
        ends = [end for end in range(at + 1, at + SIZE_S + 1) if end % self.step_s == 0]
        if missed := [end for end in ends if end <= self.watermark]:
            self.late.append((at, missed))
        if self.watermark in ends:
            reach("a window ends exactly at the watermark")
        if is_reset_earlier and any(self.watermark < end <= self.highest and self.counts[end] for end in ends):
            reach("an event enters a window that an earlier run has reopened")
        self._count(at, [end for end in ends if end not in missed])

    def replay(self) -> None:
        late, self.late = self.late, []
        for at, missed in late:
            reach("a late event is replayed")
            self._count(at, missed)

    def _count(self, at: int, ends: list[int]) -> None:
        self.counts.update(ends)
        self.watermark = max(self.watermark, at - self.late_s)
        self.highest = max(self.highest, self.watermark)


TIMES = [1, 4, 9, 10, 12, 20, 22, 35]
REPAIRS = [(), ("reset",), ("reset",), ("reset to 10",), ("replay",), ("reset", "replay")]
"""The operator's possible commands between two runs."""


@pytest.mark.reaches(
    "a window ends exactly at the watermark",
    "an event enters a window that an earlier run has reopened",
    "a late event is replayed",
)
@random_examples(10)
def test_windows_end_with_the_counts_of_a_plain_loop(seed: int) -> None:
    rng = Random(seed)
    step_s, late_s = rng.choice([SIZE_S, 5]), rng.choice([0, 2])
    runs = [(rng.choices(TIMES, k=rng.randint(1, 3)), rng.choice(REPAIRS)) for _ in range(3)]
    # Only old events leave the windows open that a reset has reopened.
    runs += [(rng.choices(TIMES[:4], k=rng.randint(1, 2)), rng.choice([(), ("replay",)])) for _ in range(2)]

    class Count(WindowedServer):
        window = Window(SIZE_S, step=step_s, late=late_s)

        def time(self, event: list[int]) -> int:
            return event[0]

        def add(self, one: list[int], other: list[int]) -> list[int]:
            return [one[0], one[1] + other[1]]

    source, sink, judge, has_just_reset = Source(), Sink(), Judge(step_s, late_s), False
    with simulate(Count, name="count", seed=seed) as sim:
        client = sim.client()
        for times, repairs in runs:
            source.times += times
            for at in times:
                judge.add(at, is_reset_earlier=not has_just_reset)
            with pytest.raises(Interrupted):
                client.run("job", source, "count.add", into=sink)
            stream = client.named_jobs.stream("job")
            assert stream.late == len(judge.late)
            has_just_reset = any(repair.startswith("reset") for repair in repairs)
            for repair in repairs:
                if repair == "replay":
                    client.named_jobs.retry("job", late=True)
                    judge.replay()
                else:
                    stream.reset_watermark(None if repair == "reset" else 10)
                    judge.watermark = min(judge.watermark, -inf if repair == "reset" else 10)
        source.is_finished = True
        run = client.run("job", source, "count.add", into=sink)
        assert run.ledger.failed == len(judge.late)
    assert sink.counts == +judge.counts
