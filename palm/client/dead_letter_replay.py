"""Decides what a replay of a dead letter sends, for `palm dlq replay` and the gateway.

A replay resumes at the stage that failed. If that stage or its input is unknown, the replay is refused, because it
would repeat stages that have succeeded.
"""

from __future__ import annotations

import re
from typing import NamedTuple, Sequence

from palm.core.message import StageInput
from palm.core.route import RouteText, parse_route
from palm.messaging.dead_letters.file_store import DeadLetter, DeadLetterStore, StoredDeadLetter
from palm.messaging.replay_refused import ReplayRefused
from palm.tasks.commands import palm_command

_CRASHED_SERVER = re.compile(r"(?:\d+ instances of |function '[^']*' of server ')([^ ']+)(?: died|' appears)")
"""Finds the server in the evidence, which is the only trace of the failed stage in a letter without its input."""


class Replay(NamedTuple):
    """The message that replays a dead letter."""

    stored: StoredDeadLetter
    route: RouteText
    payload: bytes


def plan_replays(
    store: DeadLetterStore, letters: Sequence[StoredDeadLetter], *, resume: bool, **options: str
) -> tuple[list[Replay], dict[int, ReplayRefused]]:
    """Return the messages to send, and the refusals by id. `options` go into the command that forces a replay."""
    if not resume:
        return [Replay(stored, stored.letter.route, stored.letter.payload) for stored in letters], {}
    inputs, replays, refusals = store.stage_inputs(letters), [], {}
    for stored in letters:
        letter = stored.letter
        stage, payload = inputs.get(stored.id) or StageInput(0, b"")
        if stage and (rest := _route_from(letter.route, stage)):
            replays.append(Replay(stored, rest, payload))
        elif not stage and (stored.id in inputs or _has_failed_at_first_stage(letter)):
            replays.append(Replay(stored, letter.route, letter.payload))
        else:
            words = f"dlq replay {stored.id} --no-resume"
            refusals[stored.id] = ReplayRefused(
                subject=f"dead letter {stored.id}",
                reason="it may repeat a stage that has succeeded, because the input of its failed stage is missing",
                command=palm_command(words, store.namespace, **store.command_options, **options),
                resume=False,
                safe=True,
            )
    return replays, refusals


def _has_failed_at_first_stage(letter: DeadLetter) -> bool:
    first, *later = parse_route(letter.route)
    if not later:
        return True
    crashed = _CRASHED_SERVER.match(letter.evidence)
    return crashed is not None and crashed[1] == first.server and all(stage.server != first.server for stage in later)


def _route_from(route: RouteText, stage: int) -> RouteText | None:
    """Return the route from a later stage on, or None if the stage is inside a branch."""
    for index in range(1, len(route)):
        if isinstance(route[index], str) and len(parse_route(route[:index])) == stage:
            return route[index:]
    return None
