"""Compare the scheduling of the working tree with that of a release, in simulated clusters of many shapes.

    python -m tests.released.upgrade.scheduling [RELEASE] [--candidate COMMIT] [--other-seeds]

Every shape runs with a few seeds. One that looks worse runs with more, and is a regression if a figure is then worse by
more than both its tolerance and the noise between seeds.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from math import sqrt
from pathlib import Path
from statistics import mean, variance
from typing import NamedTuple

from tests.released.trees import PREVIOUS, ROOT, extract
from tests.released.upgrade import scheduling_shapes
from tests.released.upgrade.scheduling_shapes import SHAPES, Figures

FIRST_SEEDS, FURTHER_SEEDS = range(1, 4), range(4, 13)
OTHER_SEEDS_OFFSET = 1000

MIN_STANDARD_ERRORS = 3.5
"""With 12 seeds, noise exceeds this in one of a thousand comparisons. A sweep has about eighty."""


class Tolerance(NamedTuple):
    """A mean may grow to `factor` times the release's, plus `margin`."""

    factor: float
    margin: float


TOLERANCES = {
    "failed": Tolerance(1.25, 1),
    "runs": Tolerance(1.01, 0),
    "median_wait_s": Tolerance(1.25, 0.005),
    "longest_wait_s": Tolerance(1.5, 0.05),
}


class Tree(NamedTuple):
    """A folder with a package `palm`, and the number to add to each seed."""

    folder: Path
    seed_offset: int = 0


Runs = dict[int, list[Figures]]
"""The figures for each seed, by the index of their shape."""


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("release", nargs="?", default=PREVIOUS, help="commit to compare with (the previous release)")
    parser.add_argument("--candidate", help="commit to judge instead of the working tree")
    parser.add_argument("--other-seeds", action="store_true", help="give the candidate other seeds than the release")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as release_folder, tempfile.TemporaryDirectory() as candidate_folder:
        extract(args.release, Path(release_folder), "palm")
        candidate = Tree(ROOT, OTHER_SEEDS_OFFSET if args.other_seeds else 0)
        if args.candidate:
            extract(args.candidate, Path(candidate_folder), "palm")
            candidate = candidate._replace(folder=Path(candidate_folder))
        before, after = sweep(Tree(Path(release_folder)), candidate)
    return report(before, after)


def sweep(release: Tree, candidate: Tree) -> tuple[Runs, Runs]:
    before, after = measure_both(release, candidate, range(len(SHAPES)), FIRST_SEEDS)
    suspects = [index for index in before if beyond_tolerance(before[index], after[index])]
    more_before, more_after = measure_both(release, candidate, suspects, FURTHER_SEEDS)
    for index in suspects:
        before[index] += more_before[index]
        after[index] += more_after[index]
    return before, after


def report(before: Runs, after: Runs) -> int:
    """Print the means of each shape, and then the regressions. Returns the exit status."""
    regressions = []
    print(f"{'shape':44}seeds", *(f"{name:>20}" for name in Figures._fields))
    for index in before:
        old, new = before[index], after[index]
        changes = {name: f"{mean(values(old, name)):.3g} -> {mean(values(new, name)):.3g}" for name in Figures._fields}
        print(f"{SHAPES[index]!s:44}{len(old):5}", *(f"{change:>20}" for change in changes.values()))
        regressions += [f"{SHAPES[index]}: {name} {changes[name]}" for name in worse_figures(old, new)]
    print(*regressions, f"{len(regressions)} figures are worse than in the release", sep="\n")
    return bool(regressions)


def worse_figures(before: list[Figures], after: list[Figures]) -> list[str]:
    """Return the names of the figures that are beyond their tolerance, and differ according to Welch's t-test."""
    names = []
    for name in beyond_tolerance(before, after):
        old, new = values(before, name), values(after, name)
        standard_error = sqrt(variance(old) / len(old) + variance(new) / len(new))
        if mean(new) - mean(old) > MIN_STANDARD_ERRORS * standard_error:
            names.append(name)
    return names


def beyond_tolerance(before: list[Figures], after: list[Figures]) -> list[str]:
    names = []
    for name, (factor, margin) in TOLERANCES.items():
        if mean(values(after, name)) > factor * mean(values(before, name)) + margin:
            names.append(name)
    return names


def values(runs: list[Figures], name: str) -> list[float]:
    return [getattr(figures, name) for figures in runs]


def measure_both(release: Tree, candidate: Tree, indexes: Sequence[int], seeds: range) -> tuple[Runs, Runs]:
    with ThreadPoolExecutor() as pool:
        before, after = pool.map(lambda tree: measure(tree, indexes, seeds), [release, candidate])
    return before, after


def measure(tree: Tree, indexes: Sequence[int], seeds: range) -> Runs:
    """Run the shapes in a process that imports the tree's package."""
    cases = [(index, seed + tree.seed_offset) for index in indexes for seed in seeds]
    command = [sys.executable, "-P", scheduling_shapes.__file__]
    environment = os.environ | {"PYTHONPATH": str(tree.folder)}
    answer = json.loads(subprocess.check_output(command, input=json.dumps(cases), env=environment, text=True))
    assert Path(answer["package"]).is_relative_to(tree.folder), "the process has imported the tree's package"
    runs: Runs = {index: [] for index in indexes}
    for (index, _), figures in zip(cases, answer["figures"], strict=True):
        runs[index].append(Figures(*figures))
    return runs


if __name__ == "__main__":
    sys.exit(main())
