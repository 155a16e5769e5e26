"""Defines `Plan`, which describes one run of a test by its random seed and the faults to inject.

The moment of each fault is identified by counting operations of one kind, as in "after the 12th SQLite statement".
Unlike a line number, an operation count stays valid when the user adds a breakpoint or a log line.
"""

from __future__ import annotations

import re
from typing import NamedTuple, cast

from palm.errors import BadRequest
from palm.search.faults import FAULTS
from palm.sim.user_code.effects import Phase

REROUTE, REQUEST = "reroute", "request"
"""The change that sends a request to another web process, and the kind of its operations. It is ordinary behaviour of
a load balancer, so it is not among `FAULTS`, and `faults=` does not switch it off.
"""

_POINT = re.compile(
    rf"({'|'.join((*FAULTS, REROUTE))})-(before|after):([a-z_-]+):(\d{{1,9}})"
    r"(?::(\d{1,9})ms)?(:overlap)?(?::skip(\d{1,9}))?"
)


class Point(NamedTuple):
    """An injection point: one kind of fault at one operation of a test, such as killing the process after its 12th
    SQLite statement. If `overlaps` is true, the test makes its next call without waiting for the fault to end. A
    rerouted request passes over `skips` processes, beginning with the one whose turn it is.
    """

    fault: str
    phase: Phase
    kind: str
    number: int
    duration_ms: int = 0
    overlaps: bool = False
    skips: int = 0

    def __str__(self) -> str:
        duration = f":{self.duration_ms}ms" if self.duration_ms else ""
        skips = f":skip{self.skips}" if self.skips else ""
        return f"{self.fault}-{self.phase}:{self.kind}:{self.number}{duration}{':overlap' * self.overlaps}{skips}"


class Plan(NamedTuple):
    """The random seed and the faults of one test run. `str(plan)` gives text such as `0/kill-after:sqlite:12`, which
    is the main part of a replay token.
    """

    seed: int
    points: tuple[Point, ...] = ()

    @property
    def is_only_delayed(self) -> bool:
        """Whether the run has faults, and all of them only change the timing."""
        return {point.fault for point in self.points} == {"delay"}

    @property
    def is_ordinary(self) -> bool:
        """Whether the run changes nothing but the timing and the choice of web processes."""
        return all(point.fault in ("delay", REROUTE) for point in self.points)

    def __str__(self) -> str:
        return "/".join(map(str, (self.seed, *self.points)))

    @classmethod
    def parse(cls, text: str) -> Plan:
        seed, *parts = text.split("/")
        matches = [match for part in parts if (match := _POINT.fullmatch(part))]
        if not (seed.isascii() and seed.isdecimal()) or len(matches) < len(parts):
            raise BadRequest(
                f"{text!r:.200} is not a valid replay token; a failed test prints one, such as 0/kill-after:http:2"
            )
        return cls(int(seed), tuple(map(_point_of, matches)))


def _point_of(match: re.Match[str]) -> Point:
    fault, phase, kind, number, duration_ms, overlap, skips = match.groups()
    return Point(fault, cast(Phase, phase), kind, int(number), int(duration_ms or 0), bool(overlap), int(skips or 0))
