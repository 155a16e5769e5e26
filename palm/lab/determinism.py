"""Checks that a simulation is deterministic, by running one seed in two differently configured processes and comparing
their event traces.

The two processes differ in PYTHONHASHSEED (which affects set order), in memory addresses (which affect `id()`), in time
zone, and by one second in start time. The second process also runs the scenario once beforehand. This extra run exposes
libraries that keep random state, counters or caches between runs. If the traces differ, the scenario runs twice more
with detailed tracing, to find the code that produced the first differing event and the first line of user code that
behaved differently.
"""

from __future__ import annotations

import json
import linecache
import os
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from itertools import zip_longest
from pathlib import Path
from typing import Any, Self, Sequence

from palm.errors import HarnessError

_ENVIRONMENTS = ({"PYTHONHASHSEED": "1", "TZ": "UTC"}, {"PYTHONHASHSEED": "4242", "TZ": "Asia/Kathmandu"})
_RUN_TIMEOUT_S = 600


@dataclass(frozen=True, slots=True, kw_only=True)
class Difference:
    """The first difference between two runs of one seed."""

    event: int
    """The number of events that were identical in both runs before the first difference."""
    one: str
    """A description of the first event that differs between the two runs, as it occurred in the first run."""
    other: str
    where: str
    """The file and line at which user code first behaved differently, or the traceback of the code that produced the
    first event that differs between the two runs.
    """
    step: str
    """A description of how the line of user code in `where` behaved differently in the two runs. Empty if no such line
    was found.
    """
    advice: str

    def lines(self) -> list[str]:
        """Format the difference as lines of text."""
        lines = [f"after {self.event} identical events", f"  one    {self.one}", f"  other  {self.other}"]
        for number, location in enumerate(self.where.splitlines()):
            lines.append(f"  {'where' if number == 0 else '     '}  {location}")
        if self.step:
            lines.append(f"         {self.step}")
        return [*lines, f"  why    {self.advice}"]


@dataclass(frozen=True, slots=True, kw_only=True)
class DeterminismResult:
    """The result of running one seed twice to check determinism. `difference` is None if the runs were identical."""

    seed: int
    trace_hashes: tuple[str, str]
    events: int
    difference: Difference | None


class DeterminismChecker:
    """A reusable pair of child processes (`palm.lab.trace_logger`) that run the same simulation for comparison.

    The processes start one second apart, receive the same requests, and answer in order. Reusing them saves time,
    because starting them takes longer than a short simulation.
    """

    def __init__(self) -> None:
        self._temporary = tempfile.TemporaryDirectory(prefix="palm-guard-")
        self._folder = Path(self._temporary.name)
        self._running: list[subprocess.Popen[str]] = []

    def __enter__(self) -> Self:
        for number, environment in enumerate(_ENVIRONMENTS):
            if number:
                time.sleep(1.0)  # makes the real clocks differ by a second
            with self._stderr_file(number).open("w") as errors:  # a pipe could fill up with user output
                process = subprocess.Popen(
                    [sys.executable, "-m", "palm.lab.trace_logger", *(["--used"] if number else [])],
                    env={**os.environ, **environment, "PYTHONPATH": os.pathsep.join(filter(None, sys.path))},
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    stderr=errors,
                    text=True,
                )
            self._running.append(process)
        return self

    def __exit__(self, *error: object) -> None:
        for process in self._running:
            process.kill()
            process.communicate()
        self._temporary.cleanup()

    def compare(self, path: str | Path, seed: int) -> DeterminismResult:
        """Run one seed of a scenario file in both of this object's processes, and compare the two traces."""
        lines, replies = self._run(path, seed)
        first = _first_difference(*lines)
        difference = None
        if first is not None:
            calls = _calls_in_progress(lines[0], first)
            repeated, details = self._run(path, seed, first, calls)
            if _first_difference(*repeated) != first:
                # A difference that comes from a library's cache appears only in a process's first run.
                with DeterminismChecker() as unused:
                    _, details = unused._run(path, seed, first, calls)
            records: list[dict[str, Any]] = [json.loads(log[first]) if first < len(log) else {} for log in lines]
            difference = _explain_difference(first, records, details)
        elif "failed" in replies[0]:
            raise HarnessError(f"both runs of seed {seed} failed: {replies[0]['failed']}")
        first_hash, second_hash = (str(reply.get("trace_hash", "")) for reply in replies)
        return DeterminismResult(
            seed=seed,
            trace_hashes=(first_hash, second_hash),
            events=int(replies[0].get("events", 0)),
            difference=difference,
        )

    def _run(
        self, path: str | Path, seed: int, event: int = -1, calls: Sequence[int] = ()
    ) -> tuple[list[list[str]], list[dict[str, Any]]]:
        """Run a scenario in both child processes. Return the lines of their traces, and their replies."""
        files = [self._folder / f"trace.{number}" for number in range(len(_ENVIRONMENTS))]
        for process, file in zip(self._running, files, strict=True):
            assert process.stdin is not None, "it was started with a pipe"
            with suppress(BrokenPipeError):  # `_read_replies` reports the failure
                process.stdin.write(json.dumps([str(path), seed, str(file), event, *calls]) + "\n")
                process.stdin.flush()
        replies = self._read_replies()
        return [file.read_text(encoding="utf-8").splitlines() for file in files], replies

    def _read_replies(self) -> list[dict[str, Any]]:
        """Wait until both child processes have answered the oldest outstanding request. Raises HarnessError if a
        process fails or times out.
        """
        timed_out = threading.Event()

        def give_up() -> None:
            timed_out.set()
            for process in self._running:
                process.kill()

        timer = threading.Timer(_RUN_TIMEOUT_S, give_up)
        timer.start()
        try:
            replies = []
            for number, process in enumerate(self._running):
                assert process.stdout is not None, "it was started with a pipe"
                line = process.stdout.readline()
                if not line:
                    if timed_out.is_set():
                        raise HarnessError(f"a run of the determinism check took longer than {_RUN_TIMEOUT_S} s")
                    last = self._stderr_file(number).read_text(errors="replace").strip().splitlines()[-1:]
                    raise HarnessError(
                        f"a process of the determinism check failed: {(last or [f'exit code {process.wait()}'])[0]}"
                    )
                replies.append(json.loads(line))
            return replies
        finally:
            timer.cancel()

    def _stderr_file(self, number: int) -> Path:
        return self._folder / f"errors.{number}"


def _first_difference(first: Sequence[str], second: Sequence[str]) -> int | None:
    """Return the index of the first differing line, or None if the traces are identical."""
    return next((index for index, (line, other) in enumerate(zip_longest(first, second)) if line != other), None)


def _calls_in_progress(lines: Sequence[str], event: int) -> list[int]:
    """Return the IDs of the user function calls that were in progress at the first event where the two runs differ. One
    of these calls may have caused the difference.
    """
    running: dict[int, None] = {}
    for index, line in enumerate(lines[: event + 1]):
        record = json.loads(line)
        if record.get("what") == "took":
            running[record["call"]] = None
        elif record.get("what") in ("returned", "ended") and index != event:
            running.pop(record["call"], None)
    return list(running)


def _explain_difference(event: int, records: list[dict[str, Any]], details: list[dict[str, Any]]) -> Difference:
    descriptions = [_describe(record) for record in records]
    for first, second in zip(details[0]["steps"], details[1]["steps"], strict=False):
        if first != second:
            return Difference(
                event=event,
                one=descriptions[0],
                other=descriptions[1],
                where=_source_line(first if len(first[2]) >= len(second[2]) else second),
                step=_describe_step(first, second),
                advice=_ADVICE,
            )
    stack = details[0]["stack"] or details[1]["stack"]
    # Only the events of a user's function have a location.
    where = (records[0] or records[1]).get("where") or "\n".join(reversed(stack[-6:]))
    return Difference(event=event, one=descriptions[0], other=descriptions[1], where=where, step="", advice=_ADVICE)


_ADVICE = (
    "likely causes are set order, id() or hash(), a clock or random source that the simulator cannot intercept "
    "(in a C extension), or state that a library keeps between runs: sort the set or use a dict, use names "
    "instead of id(), use the time and random modules, and seed a library's own generator inside the function"
)


def _source_line(step: list[Any]) -> str:
    file, line, _ = step
    return f"{file}:{line}: {linecache.getline(file, line).strip()}"


def _describe_step(first: list[Any], second: list[Any]) -> str:
    if first[:2] != second[:2]:
        return f"one run continues at line {first[1]} of {Path(first[0]).name}, the other at line {second[1]}"
    for name in dict.fromkeys([*first[2], *second[2]]):
        values = [changed.get(name, "unchanged") for changed in (first[2], second[2])]
        if values[0] != values[1]:
            return f"{name} is {values[0]} in one run, {values[1]} in the other"
    return ""


def _describe(record: dict[str, Any]) -> str:
    if not record:
        return "the run has ended"
    if "call" in record:
        return f"{record['instance']}: {record['function']} {record['what']} {record['value']}"
    if "end" in record:
        return f"the end: {'; '.join(record['end'])}"
    if "failed" in record:
        return f"the run failed: {record['failed']}"
    return f"at {record['at']} ns, {record['from']} -> {record['to']}: {record['fate']}, {record['bytes']} bytes"
