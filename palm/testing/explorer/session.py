"""What `explore` needs from the test runner. The pytest plugin provides a subclass for each test."""

from __future__ import annotations

import os
import warnings
from collections.abc import Hashable, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from typing import Any, ClassVar

from palm.sim.timeline.model import Step
from palm.testing.explorer.exploration import Exploration, Failure, Options
from palm.testing.explorer.plan import Plan
from palm.testing.simulate import Simulation


class WeakTestWarning(UserWarning):
    """An explored test has passed, but proved little: for example, an instance got no work."""


class Session:
    """The session of a test that is called directly, without pytest's plugin."""

    current: ClassVar[Session | None] = None

    def __init__(self) -> None:
        self.budget_s: float | None = None
        self.seed: int | None = None
        self.replay = os.environ.get("PALM_REPLAY", "")
        self.exploration: Exploration | None = None
        self.failure: Failure | None = None
        self.replay_token = ""
        self.failed_examples: dict[Hashable, Plan] = {}
        """Hypothesis runs a failing example again, and expects the same failure."""

    def before_runs(self) -> None:
        """Called when the test is entered."""

    def fixtures(self, sim: Simulation) -> AbstractContextManager[Mapping[str, Any]]:
        """Set up fresh values for the test's arguments."""
        return nullcontext({})

    def override(self, options: Options) -> Options:
        """Apply the command line to the options of the decorator."""
        seed = options.seed if self.seed is None else self.seed
        return replace(options, budget_s=self.budget_s or options.budget_s, seed=seed)

    def on_passed(self) -> None:
        assert self.exploration is not None, "a test has been explored"
        print(f"explore {self.exploration.coverage}")  # noqa: T201  # there is no pytest to report it
        for text in self.exploration.warnings():
            warnings.warn(text, WeakTestWarning, stacklevel=4)

    def on_fault(self, step: Step) -> None:
        """Called on the stack of the user's code, just before a replay injects a fault."""

    def replay_command(self) -> str:
        return f"set PALM_REPLAY={self.replay_token} and run the test again"
