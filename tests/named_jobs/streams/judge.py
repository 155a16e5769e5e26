"""A plain loop that does what a stream must do, one event at a time, for `test_model_of_streams.py`.

A state is the list of the events that it has seen, so it shows every event that is lost, repeated or out of order.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from math import inf
from typing import NamedTuple

from palm import Window
from tests.support.rare_states import reach

FAR_FUTURE = 10**12


def apply_to_state(seen: list[str] | None, event: dict) -> tuple[list[str] | None, list[dict]]:
    """The function of the keyed stage. It may delete its state, and has up to two results."""
    seen = [*(seen or ()), event["name"]]
    results = [event | {"name": f"{event['name']}{letter}", "seen": seen} for letter in "xy"[: event["results"]]]
    return None if event["deletes"] else seen, results


class SetAside(NamedTuple):
    """An event that has failed at a stage. If it has `missed` some of its windows, it is in the others."""

    stage: str
    event: dict
    missed: tuple[int, ...] = ()
    is_late: bool = False


@dataclass
class Message:
    parts: list[dict]
    set_aside: list[SetAside] = field(default_factory=list)
    rejected: list[dict] = field(default_factory=list)
    """The results that a sink has rejected. They share the message's fate unless another part has failed."""

    @property
    def has_failed(self) -> bool:
        return bool(self.set_aside or self.rejected)


class Judge:
    """`fails(place, name)` says whether a function or the picky sink fails for an event or a key in this round."""

    def __init__(self, stages: list[str], window: Window, partitions: list, fails: Callable[[str, str], bool]) -> None:
        self.stages, self.window, self.fails = stages, window, fails
        self.messages: list[Message] = []
        self.states: dict[str, list[str]] = {}
        self.open: dict[tuple[int, str], list[str]] = {}
        self.closed: dict[tuple[int, str], list[str]] = {}
        self.watermark, self.watermarks = -inf, dict.fromkeys(partitions, -inf)
        self.has_reached_windows = False
        self.corrected: set[str] = set()
        """The names of the windows that may have several results, because they were reopened or replayed into."""
        self.unreported: set[str] = set()
        """The windows for which a later stage has failed. No retry repeats them."""
        self.order: list[str] = []
        """The names of the results of the last stateful stage, oldest first."""
        self.produced: list[dict] = []
        self.accepted: list[dict] = []
        self.rejected: list[dict] = []
        """The rejected results that belong to no message, or to one that has failed for another reason."""

    def add(self, parts: list[dict]) -> None:
        self.messages.append(message := Message(parts))
        self._run(message, [SetAside(self.stages[0], parts[0])])

    def retry(self, *, late: bool) -> int:
        """Returns the number of messages and results that were queued."""
        failed, results = [message for message in self.messages if message.has_failed], self.rejected
        self.rejected = []
        for result in results:
            reach("a result without a message is written again")
            self.rejected += self._write([result])
        for message in failed:
            if message.rejected:
                reach("a message's results are written again")
                message.rejected = self._write(message.rejected)
                continue
            resumed = [one for one in message.set_aside if late or not one.is_late]
            message.set_aside = [one for one in message.set_aside if one not in resumed]
            self._run(message, resumed)
        return len(failed) + len(results)

    def reset_watermark(self, to: float) -> None:
        self.watermark = min(self.watermark, to)
        self.watermarks = {partition: min(own, to) for partition, own in self.watermarks.items()}

    def let_time_pass(self, idle: set, *, is_finished: bool) -> None:
        """Advance the watermark as far as the partitions that are not `idle` allow, and close windows."""
        holding = [own for partition, own in self.watermarks.items() if partition not in idle]
        self.watermark = max(self.watermark, min(holding, default=max(self.watermarks.values())))
        if is_finished or self.window.idle and not holding:
            self.watermark = max([self.watermark, *(end for end, _ in self.open)])
        for end, key in sorted(one for one in self.open if one[0] <= self.watermark):
            name = f"{key}@{end}"
            if (end, key) in self.closed:
                reach("a window is corrected")
                self.corrected.add(name)
            seen = self.closed[end, key] = self.open.pop((end, key))
            # Limit in docs/streams.md: "If a later stage fails on a window's result, `palm jobs retry` cannot repeat
            # it, so set `retries` on that stage's function."
            if self.fails("plain.report", key):
                self.unreported.add(name)
                continue
            self.produced.append(result := {"name": name, "key": key, "seen": seen})
            self.rejected += self._write([result])

    def _run(self, message: Message, resumed: list[SetAside]) -> None:
        events: list[SetAside] = []
        for stage in self.stages:
            arriving = sorted(
                [*events, *(one for one in resumed if one.stage == stage)], key=lambda one: one.event["name"]
            )
            events = [SetAside("", result) for one in arriving for result in self._call(message, stage, one)]
        results = [one.event for one in events]
        self.produced += results
        if message.set_aside:
            self.rejected += [rejected for result in results for rejected in self._write([result])]
        else:
            message.rejected = self._write(results)

    def _call(self, message: Message, stage: str, one: SetAside) -> list[dict]:
        event = one.event
        if stage == "windows.add":
            message.set_aside += self._add_to_windows(event, one.missed)
            return []
        if self.fails(stage, event["name"]):
            message.set_aside.append(SetAside(stage, event))
            return []
        if stage == "keyed.update":
            state, results = apply_to_state(self.states.pop(event["key"], None), event)
            self.states |= {event["key"]: state} if state else {}
            self.order += [result["name"] for result in results]
            return results
        return message.parts if stage == "plain.split" else [event]

    def _add_to_windows(self, event: dict, replayed: tuple[int, ...]) -> list[SetAside]:
        at, key, partition, window = event["at"], event["key"], event["partition"], self.window
        self.has_reached_windows = True
        ends = [end for end in range(at + 1, at + window.size + 1) if (end - window.size) % window.step == 0]
        failure = SetAside("windows.add", event, replayed if len(replayed) < len(ends) else ())
        if self.fails("time", event["name"]) or at == FAR_FUTURE:
            return [failure]
        watermark = max(self.watermark, self.watermarks[partition])
        missed = () if replayed else tuple(end for end in ends if end <= watermark)
        if watermark in ends:
            reach("a window ends exactly at the watermark")
        if replayed and len(replayed) < len(ends):
            reach("an event is replayed into only some of its windows")
        self.watermarks[partition] = max(self.watermarks[partition], at - window.late)
        values = {
            (end, key): self.open.get((end, key)) or self.closed.get((end, key), [])
            for end in replayed or ends[len(missed) :]
        }
        if any(values.values()) and self.fails("windows.add", event["name"]):  # a first event needs no call
            return [failure]
        self.corrected |= {f"{key}@{end}" for end in replayed}
        self.open |= {name: [*seen, event["name"]] for name, seen in values.items()}
        return [SetAside("windows.add", event, missed, is_late=True)] if missed else []

    def _write(self, results: list[dict]) -> list[dict]:
        """Returns the results if the picky sink rejects any of them."""
        if any(self.fails("sink", result["key"]) for result in results):
            return results
        self.accepted += results
        return []
