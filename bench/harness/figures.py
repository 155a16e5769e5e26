"""Runs alternating rounds, and summarizes a benchmark's result as a `Figure`."""

from __future__ import annotations

import sys
from dataclasses import dataclass, field
from importlib.util import find_spec
from statistics import median
from typing import Any, Callable, Mapping, Sequence


@dataclass(frozen=True, slots=True, kw_only=True)
class Figure:
    """The result of a benchmark: the medians of PALM and of the baseline (`raw`), and their ratio, palm / raw."""

    bench: str
    unit: str
    palm: float
    raw: float | None
    ratio: float | None
    target: str
    """A description of the target."""
    met: bool | None
    """None if there is no target, or it refers to a peer that is not installed."""
    series: Sequence[float] = ()
    """The median at each size, if the benchmark has several. `palm` is the last of them."""
    palm_rounds: Sequence[float] = ()
    raw_rounds: Sequence[float] = ()
    ratio_spread: Sequence[float] = ()
    """The lowest and highest ratio of any single round."""
    systems: dict[str, float] = field(default_factory=dict)
    """For a comparison of several systems: the median of each, by name. PALM comes first."""
    more: dict[str, Any] = field(default_factory=dict)

    def as_json(self) -> dict[str, Any]:
        return {
            "bench": self.bench,
            "unit": self.unit,
            "palm": _short(self.palm),
            "raw": None if self.raw is None else _short(self.raw),
            "ratio": None if self.ratio is None else round(self.ratio, 3),
            "series": [_short(value) for value in self.series],
            "target": self.target,
            "met": self.met,
            "palm_rounds": [_short(value) for value in self.palm_rounds],
            "raw_rounds": [_short(value) for value in self.raw_rounds],
            "ratio_spread": [round(value, 3) for value in self.ratio_spread],
            **({"systems": {name: _short(value) for name, value in self.systems.items()}} if self.systems else {}),
            **self.more,
        }

    def as_line(self) -> str:
        baseline = "" if self.raw is None else f", baseline {_short(self.raw):g}"
        ratio = "" if self.ratio is None else f", ratio {self.ratio:.2f}"
        if self.ratio_spread:
            ratio += f" ({self.ratio_spread[0]:.2f} to {self.ratio_spread[1]:.2f})"
        if self.systems:
            baseline = f" ({', '.join(f'{name} {_short(value):g}' for name, value in self.systems.items())})"
        values = ", ".join(f"{_short(value):g}" for value in self.series or (self.palm,))
        verdict = {True: "met", False: "MISSED", None: "not compared"}[self.met]
        return f"{self.bench}: {values} {self.unit}{baseline}{ratio}; target {self.target}: {verdict}"


def alternate(rounds: int, *sides: Callable[[], float]) -> list[list[float]]:
    """Run the sides in turn, so that changes in the machine's load affect them equally. Returns each side's rounds."""
    taken = [[side() for side in sides] for _ in range(rounds)]
    return [list(rounds_of) for rounds_of in zip(*taken, strict=True)]


def compared(
    bench: str,
    unit: str,
    palm_rounds: list[float],
    raw_rounds: list[float],
    target: str,
    is_met: Callable[[float, float], bool],
    **more: Any,
) -> Figure:
    """Summarize the rounds of both sides. `is_met` is called with PALM's median and the ratio."""
    palm, raw = median(palm_rounds), median(raw_rounds)
    pairs = [of_palm / of_raw for of_palm, of_raw in zip(palm_rounds, raw_rounds, strict=True)]
    return Figure(
        bench=bench,
        unit=unit,
        palm=palm,
        raw=raw,
        ratio=palm / raw,
        target=target,
        met=is_met(palm, palm / raw),
        palm_rounds=palm_rounds,
        raw_rounds=raw_rounds,
        ratio_spread=(min(pairs), max(pairs)),
        more=more,
    )


def among(bench: str, unit: str, results: dict[str, list[float]], peer: str, bound: str, factor: float = 1) -> Figure:
    """Summarize the rounds of several systems, of which PALM is the first.

    The target is that PALM's median is `bound` ("at least" or "at most") `factor` times that of the system `peer`.
    """
    medians = {system: median(rounds) for system, rounds in results.items()}
    palm = medians["PALM"]
    ratio = palm / medians[peer] if peer in medians else None
    return Figure(
        bench=bench,
        unit=unit,
        palm=palm,
        raw=medians.get(peer),
        ratio=ratio,
        target=f"{bound} {factor:g} times {peer}",
        met=None if ratio is None else ratio >= factor if bound == "at least" else ratio <= factor,
        palm_rounds=results["PALM"],
        raw_rounds=results.get(peer, ()),
        systems=medians,
    )


def without_target(bench: str, unit: str, rounds: list[float]) -> Figure:
    """Summarize the rounds of a figure that is only reported."""
    palm = median(rounds)
    return Figure(bench=bench, unit=unit, palm=palm, raw=None, ratio=None, target="none", met=None, palm_rounds=rounds)


def by_system(rounds: int, systems: Mapping[str, Callable[[], float]]) -> dict[str, list[float]]:
    """Like `alternate`, for sides that have names."""
    return dict(zip(systems, alternate(rounds, *systems.values()), strict=True))


def is_installed(peer: str, *modules: str) -> bool:
    """Return whether an optional peer's modules are installed, and print a note if they are not."""
    if all(map(find_spec, modules)):
        return True
    print(f"{peer} is left out: it needs the extra `bench`", file=sys.stderr)
    return False


def _short(value: float) -> float:
    """Round to four significant digits. The rest is noise."""
    return float(f"{value:.4g}")
