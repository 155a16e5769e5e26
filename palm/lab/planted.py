"""Planted bugs: typical distributed-systems mistakes, each injected into one of PALM's functions in memory.

They show whether the scenarios, checks and tests can detect real bugs. The bugs themselves are test data, and are
defined beside the scenarios.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from runpy import run_path
from typing import Iterator

from palm.lab.mutation import Mutation, mutant


@dataclass(frozen=True, slots=True)
class Planted:
    """A bug made by applying `mutation` to `function` ("module:Class.function", relative to `palm`).

    `description` describes the resulting misbehaviour.
    """

    name: str
    function: str
    mutation: Mutation
    description: str
    caught_by: Mapping[str, str] = field(default_factory=dict)
    """Maps each scenario that must detect the bug to the name of the check that fails, or to the error that ends the
    run. Scenarios are given by their paths relative to the scenario directory. The first scenario is the fastest, and
    is the one that CI runs. If no scenario is listed, one of PALM's tests detects the bug instead.
    """

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Plant the bug for the duration of the block. Raises ValueError if the mutation finds nothing to change."""
        try:
            function, code = mutant(f"palm.{self.function}", self.mutation)
        except ValueError as error:
            raise ValueError(f"planted bug {self.name}: {error}") from error
        original, function.__code__ = function.__code__, code
        try:
            yield
        finally:
            function.__code__ = original


def bugs_in(root: Path) -> list[Planted]:
    """Load the `BUGS` of each file in the folder `planted` of the scenario directory `root`."""
    return [bug for file in sorted(root.glob("planted/*.py")) for bug in run_path(str(file))["BUGS"]]
