"""Names the calls in a simulation, and finds the steps at which a second delivery could do harm."""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterable

from palm.sim.timeline.journal_operations import journal_operations
from palm.sim.timeline.model import Execution, Step
from palm.sim.user_code.effects import SQL_KINDS
from palm.sim.user_code.origin import Message, SourceLine
from palm.sim.user_code.user_files import is_user_file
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
            lines = sorted({users_lines(step) for step in writes_of(call)})
            first.setdefault(f"{self.name_of(call)} {call.version} {lines}", call)
        return first


def users_lines(step: Step) -> tuple[SourceLine, ...]:
    """Return the user's lines that led to a step. The innermost alone may be a helper that all writes share."""
    lines = tuple(line for line in step.stack if is_user_file(line.file))
    return lines or tuple(filter(None, [step.source]))


def writes_of(call: Execution) -> list[Step]:
    return [step for step in call.effects if changes_data(step) and not step.is_in_background]


def kill_steps(call: Execution) -> list[Step]:
    """Return the steps that make a write durable."""
    writes, steps = set(writes_of(call)), list[Step]()
    uncommitted: list[Step] = []
    for step in (step for step in call.effects if step.writes):
        if step in writes:
            (uncommitted if step.is_uncommitted else steps).append(step)
        elif not step.is_uncommitted and any(write.is_journal or not step.is_journal for write in uncommitted):
            steps.append(step)  # a commit, and not one that ends PALM's reads on its own connection
    return _new_lines_first(steps)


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
        return Counter((users_lines(step), step.outcome if step.kind in SQL_KINDS else "") for step in steps)

    return bool(count([usual]) - count(copies))


def _new_lines_first(steps: Iterable[Step]) -> list[Step]:
    """Sort the steps so that a limit cuts off the later rounds of a loop, and not the lines after it."""
    counts, rounds = Counter[Hashable](), {}
    for step in steps:
        rounds[step] = counts[users_lines(step)]
        counts[users_lines(step)] += 1
    return sorted(rounds, key=rounds.__getitem__)
