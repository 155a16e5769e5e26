"""The interface between `explore` and the test runner. The pytest plugin provides a subclass for each test."""

from __future__ import annotations

import os
import warnings
from collections.abc import Hashable, Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Any, ClassVar

from palm.sim.timeline.model import Step
from palm.testing.explorer.exploration import Exploration, FailedRun, Options
from palm.testing.injection.plan import Plan
from palm.testing.isolation.module_state import ModuleState
from palm.testing.simulate import Simulation
from palm.testing.weak_tests import WeakTestWarning as WeakTestWarning


class Session:
    """The hooks through which `explore` interacts with a test runner such as pytest.

    This base class is used directly when a test is called without PALM's pytest plugin.
    """

    current: ClassVar[Session | None] = None

    def __init__(self) -> None:
        self.replay = os.environ.get("PALM_REPLAY", "")
        self.exploration: Exploration | None = None
        self.modules: ModuleState | None = None
        self.failure: FailedRun | None = None
        self.replay_token = ""
        self.failed_examples: dict[Hashable, Plan] = {}
        """The seed and faults that made each Hypothesis example fail. Failures are remembered because Hypothesis reruns
        a failing example and expects the same failure.
        """

    def fixture_code(self) -> list[object]:
        """Return the functions and classes, besides the test itself, that prepare each run."""
        return []

    def before_runs(self) -> None:
        """Hook that `explore` calls before it starts running the test."""

    def fixtures(self, sim: Simulation) -> AbstractContextManager[Mapping[str, Any]]:
        """Return a context manager that provides fresh fixture values for one run of the test."""
        return nullcontext({})

    def override(self, options: Options) -> Options:
        """Return the options of the `explore` decorator, with any command-line overrides applied."""
        return options

    def on_passed(self) -> None:
        assert self.exploration is not None, "a test has been explored"
        print(f"explore {self.exploration.coverage}")  # noqa: T201  # there is no pytest to report it
        for text in self.exploration.warnings():
            warnings.warn(text, WeakTestWarning, stacklevel=4)

    def on_fault(self, step: Step) -> None:
        """Hook that is called just before a fault is injected during the replay of a failed test. The user's code is on
        the call stack at that moment, so a debugger can inspect it.
        """

    def replay_command(self) -> str:
        return f"set PALM_REPLAY={self.replay_token} and run the test again"
