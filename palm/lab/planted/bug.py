"""The definition of a planted bug, and how it is applied."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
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
    """The scenarios that must detect the bug, by path relative to the scenario directory, each with the check that
    fails or the run's error. The first is the fastest, and CI runs it. A bug without a scenario is covered by a test.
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
