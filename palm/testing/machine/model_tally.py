"""The outcome of a `ModelMachine`'s passing example, and the totals that pytest's summary shows."""

from __future__ import annotations

import warnings
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from palm.errors import BadRequest
from palm.search.blind_spots import CAUSES, UNDECIDED, BlindSpot, refuse_blind_pass
from palm.sim.timeline.model import Step, Timeline
from palm.testing import notes
from palm.testing.machine.earlier_results import NoField, NoResult
from palm.testing.machine.expiry_log import durations_line
from palm.testing.machine.history import Call, describe
from palm.testing.machine.linearizability import Undecided
from palm.testing.machine.model import Model
from palm.testing.machine.tally import count_interrupted, plural
from palm.testing.weak_tests import WeakTestWarning


class Passed(NamedTuple):
    """An example that has passed.

    Attributes:
        steps_ended_s: The simulated time after the last step, and before the final calls.
        left_out: Why calls were not made, by the name of their function.
        caveats: The findings that make the pass mean less, by topic.
        watched_writes: The writes among which a wait's `delayed_writes` chooses, by their instance.
        instances: The instances that can get delays, each with whether it can get the other faults too.
        hit: The steps that have got a fault.
    """

    history: list[Call]
    timeline: Timeline
    model: Model
    undecided: Undecided | None
    steps_ended_s: float
    left_out: dict[str, NoResult]
    caveats: dict[str, str]
    watched_writes: Mapping[str, list[Step]]
    instances: Mapping[str, bool]
    hit: list[Step]


@dataclass(slots=True)
class ModelTally:
    """The totals of one machine's passing random examples.

    Attributes:
        failed: The calls that ended with an error other than an `ApplicationError`.
        interrupted: The runs of a function during which a fault hit its instance.
        undecided: The number of histories that the model could not judge, by reason.
        succeeded: The functions that have returned a result.
        last_errors: The latest error of each function.
        sweep: The part of the summary that describes the sweep.
        blind_spots: The first one of each cause, in any run.
        without_field_now: The functions whose sampled payloads all lack the field `now`.
        lacks_clock: Whether the model takes `now` although the machine has no `palm_durations`.
        durations_s: In that case, how often each duration was set.
    """

    machine: Any  # a subclass of `ModelMachine`, whose module imports this one
    examples: int = 0
    calls: int = 0
    failed: int = 0
    interrupted: int = 0
    undecided: Counter[str] = field(default_factory=Counter)
    succeeded: set[str] = field(default_factory=set)
    last_errors: dict[str, str] = field(default_factory=dict)
    left_out: dict[str, NoResult] = field(default_factory=dict)
    caveats: dict[str, str] = field(default_factory=dict)
    sweep: str = ""
    blind_spots: dict[str, BlindSpot] = field(default_factory=dict)
    without_field_now: set[str] = field(default_factory=set)
    lacks_clock: bool = False
    durations_s: Counter[float] = field(default_factory=Counter)

    def add(self, example: Passed) -> None:
        self.examples += 1
        self.calls += len(example.history)
        self.failed += sum(call.error is not None for call in example.history)
        self.interrupted += count_interrupted(example.timeline)
        self.undecided.update(example.undecided or ())
        self.add_findings(example)
        self.update_summary()

    def add_findings(self, example: Passed) -> None:
        """Note what a run has shown about the functions, without counting it as an example."""
        self.caveats = example.caveats | self.caveats
        for call in example.history:
            if call.has_result:
                self.succeeded.add(call.function.name)
            else:
                self.last_errors[call.function.name] = str(call.error or describe(call.answer))
        for name, reason in example.left_out.items():
            if not isinstance(self.left_out.get(name), NoField):
                self.left_out[name] = reason

    def update_summary(self) -> None:
        made = f"{plural(self.calls, 'call')} in {plural(self.examples, 'example')}"
        parts = [
            f"{self.machine.__name__} made {made}, of which {self.failed:,} had no answer",
            f"faults interrupted {plural(self.interrupted, 'function')}",
            self.sweep,
            *self.caveats.values(),
            *(f"histories that {reason}: {count:,}" for reason, count in self.undecided.items()),
        ]
        notes.update_note(self.machine, "; ".join(filter(None, parts)))

    def never_made(self) -> dict[str, NoResult]:
        """Return the functions whose calls were all left out."""
        made = self.succeeded.union(self.last_errors)
        return {name: reason for name, reason in self.left_out.items() if name not in made}

    def add_blind_spots(self, spots: Iterable[BlindSpot]) -> None:
        for spot in spots:
            self.blind_spots.setdefault(spot.cause, spot)

    def refuse_blind_pass(self, causes: Collection[str] = CAUSES) -> None:
        """Fail the test if one of these causes makes it inconclusive. Any later example fails in the same way."""
        __tracebackhide__ = True
        if UNDECIDED in causes and self.undecided.total() > self.examples / 2:
            count, [(reason, _)] = self.undecided.total(), self.undecided.most_common(1)
            text = f"{count:,} of {self.examples:,} histories were not checked, mostly ones that {reason}"
            self.add_blind_spots([BlindSpot(UNDECIDED, text)])
        spots = [spot for cause, spot in self.blind_spots.items() if cause in causes]
        refuse_blind_pass(spots, self.machine.palm_allow_blind, "palm_allow_blind = {}")

    def note_missing_clock(self, function: str, durations_s: Counter[float], examples: int) -> None:
        """Add the durations of an example that cannot be judged. Raises `BadRequest` after that many examples."""
        __tracebackhide__ = True
        self.examples, self.lacks_clock = self.examples + 1, True
        self.durations_s += durations_s
        if self.examples < examples:
            return
        name, line = self.machine.__name__, durations_line(self.durations_s)
        found = "The simulator saw these" if self.durations_s else "The simulator saw no expiry, so list the"
        raise BadRequest(
            f"{self.machine.model.__name__}.{function} takes `now`, but a model gets the time only if its machine says "
            f"when things expire. {found} durations in seconds. Add this line to {name}:\n\n    {line}"
        )

    def warn_if_weak(self) -> None:
        for name, error in (self.left_out | self.last_errors).items():
            if name not in self.succeeded:
                text = f"{name} never succeeded, so its results were not checked: {error}"
                warnings.warn(text, WeakTestWarning, stacklevel=2)
