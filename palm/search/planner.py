"""Plans the faults of a search from the steps of a run without faults, the likeliest to reveal a bug first.

`faults_at` lists every fault that can hit a step. `plan_faults` chooses those that no search may leave out: at each
place, a kill after a lasting write, a delay before any write, request or read of a file, and a refusal and a lost reply
of a request. How a fault is injected, and how many more are tried, is up to the search.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from typing import NamedTuple

from palm.sim.cluster import Cluster
from palm.sim.places import FunctionPlace, function_place_of, is_lasting_write, may_write
from palm.sim.timeline.journal_operations import journal_operations
from palm.sim.timeline.model import AWAIT, CALL, RETURN, SEND, START, STORE, STORE_NOT_READY, Step
from palm.sim.timeline.targets import is_transaction_control, targets_of
from palm.sim.user_code.effects import REQUEST_KINDS, SQL_KINDS, Phase
from palm.sim.user_code.origin import SourceLine

DELAYED_MESSAGES = 3
"""How many messages are delayed at each place. A later message can repair the damage of the first one's delay."""
MAX_CLIENT_KILLS = 20
"""How many of a client's first writes at one place get a kill. A named job makes all its commits at one place, and
what a restart finds differs after each, but a stream never stops making them.
"""

_HIDDEN_DIRECTORY = "/.palm-"
_NO_CHANGE = re.compile(r"(raised|error|connection refused|no reply|0 rows|[45]\d\d)\b.*|([A-Z]+ )?(0 )?0|nil|\[\]")
"""The outcomes of operations that probably changed or found nothing. They only decide which of them gets the fault."""
_EMPTY_STREAMS = re.compile(r"\{\}|\[(\[\S+, \[\]\](, )?)+\]|\{(\S+: \[\](, )?)+\}|\[\S+, \[\](, \[\])?\]")
"""The same for `XREADGROUP` and `XAUTOCLAIM`, whose replies name the streams or a cursor even if there is no entry."""


class Aim(NamedTuple):
    """A kind of fault at a place. `stack` tells apart the operations that a library makes for one line."""

    fault: str
    place: FunctionPlace
    stack: tuple[SourceLine, ...]


class Planned(NamedTuple):
    """A fault at one step. The first fault of each aim has a `rank` below 1, and the others follow in rounds."""

    rank: float
    fault: str
    step: Step

    @property
    def phase(self) -> Phase:
        return phase_of(self.fault)

    @property
    def aim(self) -> Aim:
        return aim_of(self.fault, self.step)


def phase_of(fault: str) -> Phase:
    """Return whether a planned fault comes before or after its step."""
    return "after" if fault == "kill" else "before"


def aim_of(fault: str, step: Step) -> Aim:
    return Aim(fault, function_place_of(step), step.stack)


def faults_at(step: Step, phase: Phase) -> dict[str, float]:
    """Return the kinds of fault that can be injected before or after an operation, each with a weight from 0 to 1.

    Faults with lower weights are tried first. The lowest weights go to the faults that most often reveal bugs: a crash
    right after a write, and a delay between a read and a write.
    """
    if step.kind == SEND:
        return {"delay": 0.5, "reorder": 0.3} if phase == "before" else {}
    if step.kind == START:
        return {"delay": 0.1, "pause": 0.4, "kill": 0.8} if phase == "before" else {}
    if step.kind == AWAIT:
        return {"delay": 0.1, "kill": 0.3, "pause": 0.6} if phase == "before" else {}
    if step.kind == RETURN:
        # Nothing sends a request again, so the kill that makes a message run twice is only a kill.
        kill = "kill" if step.execution is not None and step.execution.request is not None else "duplicate"
        return {kill: 0.05, "delay": 0.7} if phase == "after" else {}
    if step.kind == "file" and not step.writes:  # a kill here would leave the same state as one at the previous step
        return {"delay": 0.4, "pause": 0.55} if phase == "before" else {"delay": 0.5}
    read_penalty = 0.0 if may_write(step) else 0.3
    if step.kind == "postgres" and is_transaction_control(step, excluding=("COMMIT", "SET", "RESET")):
        read_penalty = 1.5  # faults at the neighbouring statements have the same effect
    if phase == "after":
        return {"kill": read_penalty, "pause": 0.6, "delay": 0.5}
    faults = {"delay": 0.1 + read_penalty, "pause": 0.25 + read_penalty, "kill": 0.6 + read_penalty}
    if step.kind == "postgres" and step.description.upper().startswith("COMMIT"):
        faults["kill"] = 0.05  # this rolls back the transaction, but none of its other effects
    if step.kind in REQUEST_KINDS:
        faults |= {"lose-reply": 0.15 + read_penalty, "refuse": 0.2 + read_penalty, "slow": 0.3 + read_penalty}
    elif step.kind == CALL:
        faults["lose-reply"] = 0.15
    return faults


def plan_faults(steps: Sequence[Step], is_in_client: Callable[[Step], bool] = lambda step: False) -> list[Planned]:
    """Return the faults that a search must try, in the order of their ranks.

    A client gets no refusal and no lost reply, because an exception from a source or a sink ends its run by design.
    """
    operations = [step for step in steps if _is_users_operation(step, is_in_client(step))]
    changes = _changes_among(operations)
    writes = [step for step in operations if _needs_kill(step)]
    chosen = {"kill": _choose_kills(writes, changes, is_in_client)}
    operations = [step for step in operations if not _is_incidental(step)]
    chosen["delay"] = [_choose_delays(at_place, changes) for at_place in _by_place(operations)]
    in_servers = [step for step in operations if not is_in_client(step)]
    for fault, can_differ in ("refuse", _is_request), ("lose-reply", _can_lose_reply):
        chosen[fault] = [[_most_telling(at_place, changes)] for at_place in _by_place(filter(can_differ, in_servers))]
    planned = [
        Planned(round + faults_at(step, phase_of(fault))[fault], fault, step)
        for fault, places in chosen.items()
        for at_place in places
        for round, step in enumerate(at_place)
    ]
    return sorted(planned, key=lambda fault: (fault.rank, fault.step.index))


def palms_own_steps(steps: Sequence[Step]) -> set[Step]:
    """Return PALM's statements in its journal and its hidden files, except the commits that the user has asked for.

    One `enqueue` is several statements. If each got its faults in turn, a slow test would spend its budget before the
    first commit or request had one.
    """
    last_steps = (operation[-1] for operation in journal_operations(steps))
    users_commits = {step for step in last_steps if step.kind == "journal" or is_lasting_write(step)}
    return {step for step in steps if (step.is_journal and step not in users_commits) or _is_hidden_file(step)}


def has_last_replica(cluster: Cluster, steps: Sequence[Step], instance_name: str) -> bool:
    """Whether an instance holds the only replica of a store in memory, which its server has used in these steps.

    A kill there would only show that the store is not durable.
    """
    server = instance_name.partition("[")[0]
    others = [other for other in cluster.instances.get(server, ()) if other.name != instance_name]
    if instance_name in cluster.disks or any(map(cluster.is_serving, others)):
        return False
    return any(step.kind == STORE and step.server == server for step in steps)


def _is_hidden_file(step: Step) -> bool:
    if step.source is not None or step.kind not in ("file", "http"):
        return False
    # A rename that publishes a file has one target that is not hidden.
    return all(_HIDDEN_DIRECTORY in f"/{target.name}" for target in targets_of(step))


def _is_users_operation(step: Step, is_in_client: bool) -> bool:
    if not (step.writes or _is_request(step) or step.kind in ("file", STORE)) or step.outcome == STORE_NOT_READY:
        return False
    # A library's decorator, such as `@atomic`, commits when none of the user's lines is running.
    is_in_library = not step.is_journal and bool(step.execution or step.stack)
    # A named job commits, and PALM's own sinks write, in threads that have none of the client's lines.
    return bool(function_place_of(step)[1].callers) or is_in_library or is_in_client


def _is_request(step: Step) -> bool:
    return step.kind in REQUEST_KINDS


def _can_lose_reply(step: Step) -> bool:
    """Inside a transaction, a lost reply ends in the same rollback as a refusal does."""
    return (_is_request(step) and not step.is_uncommitted) or step.kind == CALL


def _needs_kill(step: Step) -> bool:
    """Only its service knows whether an HTTP `GET` has an effect."""
    return step.is_done and (is_lasting_write(step) or step.kind == "http")


def _is_incidental(step: Step) -> bool:
    """Whether a fault at a neighbouring statement has the same effect as one at this, such as at a `BEGIN`."""
    if step.is_journal and not step.writes:
        return True
    return step.kind in SQL_KINDS and is_transaction_control(step, excluding=("COMMIT",))


def _changes_among(steps: Iterable[Step]) -> set[Step]:
    """Return the steps that seem to have changed or found something. A commit needs such a write before it."""
    changes, open_transactions = set[Step](), set[Hashable]()
    for step in steps:
        is_empty = _NO_CHANGE.fullmatch(step.outcome) or _EMPTY_STREAMS.fullmatch(step.outcome)
        has_change, actor = step.is_done and not is_empty, step.execution or step.instance
        if may_write(step) and step.is_uncommitted and has_change and not _is_incidental(step):
            open_transactions.add(actor)
        elif step.kind in SQL_KINDS and step.is_in_transaction and is_lasting_write(step):
            has_change &= actor in open_transactions
            open_transactions.discard(actor)
        if has_change:
            changes.add(step)
    return changes


def _choose_kills(writes: list[Step], changes: set[Step], is_in_client: Callable[[Step], bool]) -> list[list[Step]]:
    """Return, for each place, the writes after which to kill.

    A place's first write often says little, as in a loop that polls an empty queue, so the first that changed something
    is chosen. The write just before it is chosen too, unless the gap between their two places already has a kill.
    """
    places = {step: index for index, at_place in enumerate(_by_place(writes)) for step in at_place}
    chosen = [[_most_telling(at_place, changes)] for at_place in _by_place(writes)]
    previous = dict(_with_previous(writes))
    gaps = {(places[before], places[step]) for step, before in previous.items() if before is chosen[places[before]][0]}
    for index, [step, *_] in enumerate(chosen):
        before = previous.get(step)
        if before is not None and places[before] != index and (places[before], index) not in gaps:
            chosen[places[before]].append(before)
    for kills, at_place in zip(chosen, _by_place(writes), strict=True):
        in_client = [step for step in at_place if step in changes and is_in_client(step)]
        in_call = _with_first_of_call(kills[0], at_place)
        kills[:] = dict.fromkeys([*in_call, *kills, *in_client[:MAX_CLIENT_KILLS], *in_client[-1:]])
    return chosen


def _with_previous(writes: Iterable[Step]) -> Iterator[tuple[Step, Step]]:
    """Yield each write with the one before it in its thread or, for a thread's first, in its call or process."""
    latest: dict[Hashable, Step] = {}
    for step in writes:
        actor = step.execution or step.instance
        thread = actor, step.inherited_callers, tuple(line.file for line in step.stack[:1])
        if before := latest.get(thread) or latest.get(actor):
            yield step, before
        latest[thread] = latest[actor] = step


def _choose_delays(at_place: list[Step], changes: set[Step]) -> list[Step]:
    by_message = defaultdict[Hashable, list[Step]](list)
    for step in at_place:
        if step.execution is not None:
            by_message[step.execution.message[:2]].append(step)
        elif step in changes:  # in a client or a polling thread, each pass that finds work is like a message
            by_message[step].append(step)
    chosen = [_most_telling(steps, changes) for steps in list(by_message.values())[:DELAYED_MESSAGES]]
    if not changes.intersection(chosen):
        chosen = list(dict.fromkeys([_most_telling(at_place, changes), *chosen]))
    return [first for step in chosen for first in _with_first_of_call(step, at_place)]


def _with_first_of_call(step: Step, at_place: list[Step]) -> list[Step]:
    """A write that seems to change nothing may have set a counter to 0, so a loop's first round always counts."""
    is_in_call = step.execution is not None and not step.is_in_background and may_write(step)
    first = next(other for other in at_place if other.execution is step.execution) if is_in_call else step
    return list(dict.fromkeys([step, first]))


def _most_telling(steps: Sequence[Step], changes: set[Step]) -> Step:
    return next((step for step in steps if step in changes), steps[0])


def _by_place(steps: Iterable[Step]) -> list[list[Step]]:
    groups = defaultdict[Aim, list[Step]](list)
    for step in steps:
        groups[aim_of("", step)].append(step)
    return list(groups.values())
