"""Generated routes whose functions follow a script, and what plain Python makes of a message on such a route."""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import count
from random import Random
from typing import NamedTuple
from zlib import crc32

from palm.core.kinds import ScatterPolicy
from palm.core.message import PartFailed
from palm.testing.harness import NS

RETRIES = 2
PART_DEADLINE_NS = 4 * NS
ACTIONS = ["raise", "recover", "keep raising", "nothing", "split", "dawdle"]
"""A function's alternatives to returning one result. "recover" raises until its last try."""
KINDS = {
    "plain": "RegisteredServer",
    "other": "RegisteredServer",
    "parallel": "ButterflyServer",
    "scatter": "ScatterGatherServer",
    "source": "SourceServer",
    "zip": "SinkServer",
    "arrival": "SinkServer",
    "order": "SinkServer",
    "reduce": "ReduceServer",
}


class Stage(NamedTuple):
    server: str
    function: str
    branches: tuple[list[Stage], ...] = ()
    """The branches that follow a source. The next stage joins them."""


class Failed(NamedTuple):
    """The place of a result that is missing, because a function has raised or crashed for one of these inputs."""

    causes: frozenset[bytes]


Slot = bytes | None | Failed


class Script:
    def __init__(self, rng: Random) -> None:
        self.actions = ["return"] * rng.choice([4, 10]) + rng.sample(ACTIONS, rng.randint(1, 3))
        partial, part_deadline = rng.choice(["fail", "skip", "show"]), rng.choice([None, PART_DEADLINE_NS])
        self.policy = ScatterPolicy(partial=partial, part_deadline=part_deadline)
        self.every = rng.choice([0, 3])
        self.poison: tuple[str, bytes] | None = None
        """A function, and the name of the message for which it crashes its process."""
        self._salt = rng.randrange(2**32)
        self._functions = (f"f{number}" for number in count())
        self.route = self._generate_route(rng)

    def _generate_route(self, rng: Random) -> list[Stage]:
        def stages(most: int) -> list[Stage]:
            servers = rng.choices(
                ["plain", "plain", "other", "parallel", "parallel", "scatter"], k=rng.randint(1, most)
            )
            return list(map(stage, servers))

        def stage(server: str, *branches: list[Stage]) -> Stage:
            return Stage(server, next(self._functions), branches)

        if rng.random() < 0.2:
            body = [stage("source", stages(2), stages(1)), stage(rng.choice(["zip", "zip", "arrival"]))]
        else:
            body = stages(3)
        ending = rng.choice([[]] * 4 + [["zip"], ["order"], ["reduce"], ["reduce", "plain"]])
        return body + list(map(stage, ending))

    def stages(self) -> Iterator[Stage]:
        for stage in self.route:
            yield stage
            for branch in stage.branches:
                yield from branch

    def text(self) -> list:
        def names(stages: list[Stage]) -> Iterator[object]:
            for stage in stages:
                yield f"{stage.server}.{stage.function}"
                if stage.branches:
                    yield {f"branch{index}": list(names(branch)) for index, branch in enumerate(stage.branches)}

        return list(names(self.route))

    # -- the functions ------------------------------------------------------------------------------------------------

    def action(self, stage: Stage, payload: bytes) -> str:
        if self.poison == (stage.function, name_of(payload)):
            return "crash"
        is_after_reduction = stage is self.route[-1] and self.route[-2:][0].server == "reduce"
        actions = self.actions[-4:] if is_after_reduction else self.actions  # it gets few payloads
        action = actions[self.digest(stage, payload) % len(actions)]
        can_split = stage.server in ("plain", "other", "parallel")
        return "return" if action == "split" and not can_split else action

    def digest(self, stage: Stage, payload: bytes) -> int:
        return crc32(stage.function.encode() + payload, self._salt) >> 8

    def results(self, stage: Stage, payload: bytes) -> list[bytes]:
        suffixes = {"nothing": [], "split": [b"a", b"b"]}.get(self.action(stage, payload), [b""])
        return [b"%b %b%b" % (payload, stage.function.encode(), suffix) for suffix in suffixes]

    def scatter(self, stage: Stage, payload: bytes) -> list[bytes]:
        return [b"%b #%d" % (payload, index) for index in range(1 + self.digest(stage, payload) % 3)]

    # -- plain Python -------------------------------------------------------------------------------------------------

    def run(self, stages: list[Stage], slots: list[Slot]) -> list[Slot]:
        """Return what these stages make of the parts of one message."""
        for stage in stages:
            if stage.server == "zip":
                slots = [zipped(slots)]
            slots = [out for slot in slots for out in (self._call(stage, slot) if type(slot) is bytes else [slot])]
            if stage.branches and type(slots[0]) is bytes:
                slots = [out for branch in stage.branches for out in self.run(branch, slots)]
        return slots

    def _call(self, stage: Stage, payload: bytes) -> list[Slot]:
        if stage.server != "scatter":
            return self._call_function(stage, payload)
        parts = [self._call_function(stage, part)[0] for part in self.scatter(stage, payload)]
        failed = [part for part in parts if isinstance(part, Failed)]
        if failed and (self.policy.partial == "fail" or (self.policy.partial == "skip" and parts == failed)):
            return [Failed(frozenset().union(*(part.causes for part in failed)))]  # whichever fails first
        shown = [PartFailed(index, "", "", "") if part in failed else part for index, part in enumerate(parts)]
        return [joined([part for part in shown if self.policy.partial == "show" or type(part) is not PartFailed])]

    def _call_function(self, stage: Stage, payload: bytes) -> list[Slot]:
        action = self.action(stage, payload)
        if action == "dawdle" and stage.server == "scatter" and self.policy.part_deadline:
            return [Failed(frozenset({b"TIMED_OUT"}))]
        if action in ("raise", "keep raising", "crash"):
            return [Failed(frozenset({b"WORKER_LOST" if action == "crash" else payload}))]
        return self.results(stage, payload) or [None]


def name_of(payload: bytes) -> bytes:
    """Return the message from which a payload was made, such as `A7`, or nothing if `gather` got no result."""
    found = re.search(rb"[A-Z]\d+", payload)
    return found[0] if found else b""


def joined(parts: list | tuple) -> bytes:
    texts = [b"!%d" % part.part if isinstance(part, PartFailed) else part or b"-" for part in parts]
    return b"(%b)" % b"|".join(texts)


def zipped(slots: list[Slot]) -> Slot:
    failed = [slot for slot in slots if isinstance(slot, Failed)]
    crashed = [slot for slot in failed if b"WORKER_LOST" in slot.causes]
    if crashed:  # such a part never arrives, so the message cannot end with the error of an earlier one
        return crashed[0]
    return failed[0] if failed else joined(slots) if any(slots) else None
