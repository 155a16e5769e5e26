"""Names the calls in a simulation, and finds the steps at which a second delivery could do harm."""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterable

from palm.sim.places import Place, callers_on_stack, is_lasting_write, place_of
from palm.sim.timeline.journal_operations import journal_operations
from palm.sim.timeline.model import Execution, Step, Timeline
from palm.sim.user_code.concurrency.callers import Callers
from palm.sim.user_code.effects import SQL_KINDS
from palm.sim.user_code.origin import Message
from palm.tasks.names import task_name
from palm.testing.injection.redelivery import changes_data


class Calls:
    """The calls of servers' functions in one simulation. Assign `add` to its timeline's `on_message`."""

    def __init__(self) -> None:
        self.messages: dict[Execution, Message] = {}

    def add(self, call: Execution, message: Message) -> None:
        if call.request is None:
            self.messages[call] = message

    def name_of(self, call: Execution) -> str:
        """Return `server.function`, or the dotted name of a Django task. All of those share one function."""
        return task_name(call.function, self.messages[call].payload) or call.function

    def first_of_each_kind(self) -> dict[str, Execution]:
        """Return one call for each function and set of writing lines: the first that returned, if any did."""
        first: dict[str, Execution] = {}
        for call in sorted(self.messages, key=lambda call: call.outcome != "returned"):
            writes = [*writes_of(call), *writing_queries_of(call)]
            chains = sorted({place_of(step).callers for step in writes})
            first.setdefault(f"{self.outline_of(call)} {chains}", call)
        return first

    def outline_of(self, call: Execution) -> str:
        """Return a text that is equal for the calls that differ only in writing queries, or in other threads' lines."""
        return f"{self.name_of(call)} {call.version} {sorted({_own_lines(step) for step in writes_of(call)})}"


def writes_of(call: Execution) -> list[Step]:
    """Return the steps that certainly ask for a change, whether it is committed yet or not."""
    return [step for step in call.effects if changes_data(step) and not step.is_in_background]


def writing_queries_of(call: Execution) -> list[Step]:
    return [step for step in call.effects if step.calls_writing_function and not step.is_in_background]


def kill_steps(call: Execution) -> list[Step]:
    """Return the lasting writes that get a kill first: those that are one of `writes_of`, or commit one."""
    writes, steps = set(writes_of(call)), list[Step]()
    uncommitted: list[Step] = []
    for step in (step for step in call.effects if step.writes):
        if step.is_uncommitted:
            uncommitted += [step] * (step in writes)
        elif step in writes or any(write.is_journal or not step.is_journal for write in uncommitted):
            steps.append(step)  # but not a commit that ends PALM's reads on its own connection
    return _new_lines_first(steps)


def writes_at_other_places(call: Execution, killed: Iterable[Step]) -> list[Step]:
    """Return the first lasting write at each place where none of the `killed` steps is."""
    known = {place_of(step) for step in killed}
    first: dict[Place, Step] = {}
    for step in call.effects:
        if is_lasting_write(step) and step.is_done and not step.is_in_background:
            first.setdefault(place_of(step), step)
    return [step for place, step in first.items() if place not in known]


def writes_beside(call: Execution, timeline: Timeline) -> list[Step]:
    """Return the lasting writes of background threads during a call, which may be waiting for them."""
    during = timeline.steps[call.steps[0].index : call.steps[-1].index]
    background = (step for step in during if step.execution is None and step.instance == call.instance)
    return [step for step in background if step.source and is_lasting_write(step)]


def freeze_steps(call: Execution) -> list[Step]:
    """Return the writes before which a second copy could overtake this one."""
    # One `enqueue` has several statements, and SQLite lets no writer overtake an open transaction.
    inner = {step for operation in journal_operations(writes_of(call)) for step in operation[1:] if step.statements}
    inner.update(step for step in call.effects if step.kind == "sqlite" and step.is_in_transaction)
    return _new_lines_first(step for step in writes_of(call) if step not in inner)


def has_skipped_write(usual: Execution, copies: Iterable[Execution]) -> bool:
    """Whether the copies of a call have together made some write less often than the `usual` call has."""

    def count(calls: Iterable[Execution]) -> Counter[Hashable]:
        steps = (step for call in calls for step in writes_of(call) if step.is_done)
        return Counter((_own_lines(step), step.outcome if step.kind in SQL_KINDS else "") for step in steps)

    return bool(count([usual]) - count(copies))


def _new_lines_first(steps: Iterable[Step]) -> list[Step]:
    """Sort the steps so that a limit cuts off the later rounds of a loop, and not the lines after it."""
    counts, rounds = Counter[Hashable](), {}
    for step in steps:
        rounds[step] = counts[_own_lines(step)]
        counts[_own_lines(step)] += 1
    return sorted(rounds, key=rounds.__getitem__)


def _own_lines(step: Step) -> Callers:
    return callers_on_stack(step) or tuple(filter(None, [step.source]))
