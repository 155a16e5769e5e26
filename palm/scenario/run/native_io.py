"""Watches a simulated run for I/O that bypasses the sandbox, at a cost that does not grow with the run.

Following each call of a server is slow. It is done when a function first runs, and not again in later runs of this OS
process, unless it has found a real service. Those runs must then be inconclusive too.
"""

from __future__ import annotations

from collections.abc import Hashable
from pathlib import Path
from typing import Any

from palm.scenario.checks.verdict import CheckResult, inconclusive
from palm.scenario.scenario import Scenario
from palm.search.blind_spots import REAL_SERVICE, UNSEEN_WRITES, BlindSpot, blind_spots_of, why_inconclusive
from palm.sim.repeats import Repeats
from palm.sim.user_code.environment import Environment, current_environment
from palm.sim.user_code.unsupported.real_io import RealIO, is_ignored

CHECKED_SWITCHES = 500
"""How many entries into and exits from user code are checked after a function first runs. Each costs system calls."""

_harmless: dict[Hashable, set[Hashable]] = {}
"""For each version of a scenario's servers, the functions that were followed without finding a real service."""


class NativeIO(RealIO):
    """The `RealIO` of one run. A search calls `check_whole_run` in its run without faults."""

    def __init__(self, scenario: Scenario, folder: Path | None) -> None:
        super().__init__()
        self.versions.folder = folder
        files = [server.run.file for server in scenario.world.servers.values()]
        version = scenario.file, *scenario.world.env.items(), *files, *(_changed_at(file) for file in files)
        self._harmless = _harmless.setdefault(version, set())
        self._functions: set[Hashable] = set()
        self._switches_left = 0
        self._is_whole = self._has_server_run_last = False
        self._written_by_servers: list[str] = []

    def on_function(self, function: Hashable) -> None:
        """Note that a function is about to run. None stands for the servers' constructors and hooks."""
        if function not in self._functions:
            self._functions.add(function)
            self._switches_left = max(self._switches_left, CHECKED_SWITCHES)
            if not self._is_in_server:  # the entry into the server's code may have been skipped
                self.on_switch(current_environment())
            if function not in self._harmless:
                self.follow_calls(compares_files=False)

    def follow_calls_once(self, code: object) -> None:
        """Do nothing, because `on_function` sees every function."""

    def check_whole_run(self) -> None:
        self._is_whole = True
        self.versions.find_changed()
        self.follow_calls(compares_files=False)

    def on_switch(self, environment: Environment | None) -> None:
        process: Any = environment and environment.process
        if self._is_whole and process is not None:
            self._compare_files(is_server_next=process.state.is_server)
        if self._switches_left > 0 or self._is_whole or self._is_in_server:
            self._switches_left -= 1
            super().on_switch(environment)

    def _compare_files(self, *, is_server_next: bool) -> None:
        """This is slow, so after a function's first runs it only tells the writes of servers from those of programs."""
        if self._switches_left > 0 or is_server_next != self._has_server_run_last:
            changed = self.versions.find_changed()
            self._written_by_servers += changed if self._has_server_run_last else ()
        self._has_server_run_last = is_server_next

    def finish(self) -> tuple[BlindSpot, ...]:
        """Return what the run has found. Call this before the checks, which may write files too."""
        self.stop_following_calls()
        spots = blind_spots_of(self.found.values())
        if all(spot.cause != REAL_SERVICE for spot in spots):
            self._harmless |= self._functions
        written = dict.fromkeys([*self._written_by_servers, *self.versions.find_changed()])
        changed = [path for path in written if path not in self.found and not is_ignored(path)]
        return (*spots, *(BlindSpot(UNSEEN_WRITES, f"a library wrote to {path} from C") for path in changed))


class WatchedRepeats(Repeats):
    """Also tells a `NativeIO` the function of each execution."""

    def __init__(self, native_io: NativeIO) -> None:
        super().__init__()
        self._on_function = native_io.on_function

    def add(self, message: Hashable, step: Any) -> None:  # a step begins with its function
        self._on_function(step[0])
        super().add(message, step)


def judge_blind_spots(spots: tuple[BlindSpot, ...], scenario: Scenario) -> list[CheckResult]:
    """Return an inconclusive check if the run has reached a real service, and the scenario does not accept that."""
    services = (spot for spot in spots if spot.cause == REAL_SERVICE)
    why = why_inconclusive(services, scenario.expect.allow_blind, "expect: {{allow_blind: {}}}")
    return [inconclusive(why, check="blind")] if why else []


def _changed_at(file: Path) -> int:
    return file.stat().st_mtime_ns if file.is_file() else 0
