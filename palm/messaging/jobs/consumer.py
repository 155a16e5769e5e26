"""Decides who consumes a job's results, and holds the job's input back until that is known."""

from __future__ import annotations

from typing import Literal


class Consumer:
    """Either the caller reads a job's results, or nobody does and they are discarded. The first choice stands.

    Until then, the job keeps its payloads in case the caller asks for `outcomes()`. To limit their memory, the engine's
    demand for more is deferred once they fill a window. Any thread may choose, and no lock is needed.
    """

    def __init__(self) -> None:
        self.wants_outcomes = False
        self.kept_bytes = 0
        """The size of the payloads that were kept before the choice."""
        self.deferred_demand: list[tuple[int, int]] = []
        """The arguments of each call of `Feed.demand` that was put off."""
        self._choice: dict[str, str] = {}  # holds one entry, so that `setdefault` decides atomically between threads

    @property
    def is_chosen(self) -> bool:
        return bool(self._choice)

    @property
    def is_caller(self) -> bool:
        return self._choice.get("is") == "caller"

    def choose(self, consumer: Literal["caller", "nobody"]) -> None:
        """Set the consumer, unless there already is one."""
        self._choice.setdefault("is", consumer)
