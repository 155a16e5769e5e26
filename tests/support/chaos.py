"""Generates a script of faults for the members of a registry from a seed, and plays it.

Faults come one at a time: a member is killed, frozen or restarted, and recovers before the next fault. Every
`OUTAGE_EVERY`th fault also affects a second member, so that the quorum is briefly lost.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Literal

from tests.support.containers import Member

Action = Literal["kill", "pause", "restart"]
ACTIONS: tuple[Action, ...] = ("kill", "pause", "restart")
OUTAGE_EVERY = 6


@dataclass(frozen=True, slots=True, kw_only=True)
class Fault:
    action: Action
    members: tuple[int, ...]
    for_s: float
    then_rest_s: float


def script(seed: int, members: int, duration_s: float) -> list[Fault]:
    """Return faults whose durations and pauses fill `duration_s`. Every action occurs once before any repeats."""
    rng = Random(seed)
    faults: list[Fault] = []
    actions: list[Action] = []
    spent = 0.0
    while spent < duration_s:
        actions = actions or rng.sample(ACTIONS, len(ACTIONS))
        count = 2 if len(faults) % OUTAGE_EVERY == OUTAGE_EVERY - 1 else 1
        fault = Fault(
            action=actions.pop(),
            members=tuple(rng.sample(range(members), count)),
            for_s=round(rng.uniform(1.0, 6.0), 2),
            then_rest_s=round(rng.uniform(0.5, 2.0), 2),
        )
        faults.append(fault)
        spent += fault.for_s + fault.then_rest_s
    return faults


@dataclass(slots=True)
class ScriptResult:
    """The faults that took effect, as confirmed by `state`."""

    effective: list[tuple[Action, str]] = field(default_factory=list)
    took_s: float = 0.0


async def play(
    faults: Sequence[Fault], members: Sequence[Member], duration_s: float, note: Callable[[str], None] = print
) -> ScriptResult:
    """Play `faults` on `members`, waiting after each until the members are healthy again.

    Recovery takes an unknown time, so faults that are left after `duration_s` are skipped. However slow the machine
    is, every action is played at least once.
    """
    script_result, began = ScriptResult(), time.monotonic()
    for number, fault in enumerate(faults):
        if number >= len(ACTIONS) and time.monotonic() - began >= duration_s:
            break
        targets = [members[index] for index in fault.members]
        note(f"{time.monotonic() - began:6.1f} s  {fault.action} {' and '.join(member.name for member in targets)}")
        await asyncio.gather(*(asyncio.to_thread(_inject, fault.action, member, script_result) for member in targets))
        await asyncio.sleep(fault.for_s)
        for member in targets:
            await asyncio.to_thread(_heal, fault.action, member)
        await asyncio.gather(*(asyncio.to_thread(member.wait_healthy, 60.0) for member in targets))
        await asyncio.sleep(fault.then_rest_s)
    script_result.took_s = time.monotonic() - began
    return script_result


def _inject(action: Action, member: Member, script_result: ScriptResult) -> None:
    before = member.started_at
    match action:
        case "kill":
            member.kill()
            had_effect = member.state == "exited"
        case "pause":
            member.pause()
            had_effect = member.state == "paused"
        case "restart":
            member.restart()
            had_effect = member.started_at != before
    if had_effect:
        script_result.effective.append((action, member.name))


def _heal(action: Action, member: Member) -> None:
    match action:
        case "kill":
            member.start()
        case "pause":
            member.unpause()
        case "restart":
            pass  # it recovered by itself
