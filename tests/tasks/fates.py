"""The rules and invariants that the state machines of all kinds of workers add to `Tasks`.

One task never decides another's fate, each option keeps its meaning, and the counts say what is true.
"""

from __future__ import annotations

import os
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from itertools import combinations

from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RULE_MARKER, rule, run_state_machine_as_test

import palm
from palm.errors import JournalError, NoSuchTask
from palm.tasks import counts
from tests.support.rare_states import reach
from tests.tasks.invariants import LEASE_S, RECOVERY_S, Fault, Order, Sample
from tests.tasks.steps import on_table
from tests.tasks.test_model import DRAIN_S, OUTAGE, PICK, Tasks
from tests.tasks.workload import TIMEOUT_S

RATE, INTERVAL_S = "4/min", 15

MAX_IDLE_S = 75.0
"""How long a task that could start may wait beside an idle worker, which may be loading, or isolating a suspect."""

SLACK_S = 0.2
"""The time between a claim and its start, within which two workers may overtake each other."""

INDEX = st.integers(0, 1)


@dataclass
class Wish:
    """A task's instructions. `target` is the name by which it can be paused."""

    function: str
    target: str
    seconds: float
    crashes: bool
    is_broken: bool
    options: dict
    at: float


class Fates(Tasks):
    """A subclass starts `workers`, and implements `send` and `enqueue_quick`."""

    workers: list[str]
    coordinates_rates = True
    """False if each worker only keeps to its share, so that all may start a task at the same moment."""

    def __init__(self) -> None:
        super().__init__()
        self.wishes: dict[str, Wish] = {}
        self.crashes: list[Fault] = []
        """The faults that a task has caused. They excuse no other task's failure."""
        self.paused_until: dict[str, float] = {}

    def send(self, name: str, wish: Wish, order: dict, **options: object) -> None:
        raise NotImplementedError

    def enqueue_quick(self, **options: object) -> None:
        raise NotImplementedError

    def add(self, wish: Wish, route: str, key: str | None = None, parents: tuple[str, ...] = ()) -> None:
        name = f"task {len(self.history.orders)}"
        self.history.orders[name], self.wishes[name] = Order([route], key, parents), wish
        order = {"name": name, "seconds": [wish.seconds], "crashes": wish.crashes, "owner": name}
        with suppress(JournalError, NoSuchTask):
            self.send(name, wish, order, key=key, after=parents, headers={"owner": name}, **wish.options)

    def toggle_pause(self, target: str) -> None:
        self.pause_or_resume(target)
        self.paused_until[target] = self.now

    def sample(self) -> Sample:
        return super().sample()._replace(workers={})  # `check_neighbours` states when these may be idle

    # -- faults -------------------------------------------------------------------------------------------------------

    def worker(self, index: int) -> str:
        return self.workers[index % len(self.workers)]

    @Tasks.faulty
    @rule(index=INDEX)
    def kill(self, index: int) -> None:
        super().kill(self.worker(index))

    @Tasks.faulty
    @rule(index=INDEX, seconds=st.sampled_from([1, 8, 45]))
    def freeze(self, index: int, seconds: float) -> None:
        super().freeze(self.worker(index), seconds)

    @Tasks.faulty
    @rule(index=INDEX, seconds=OUTAGE)
    def lose_registry(self, index: int, seconds: float) -> None:
        super().lose_registry(self.worker(index), seconds)

    @rule(gap_s=st.sampled_from([0.5, 6]))
    def deploy(self, gap_s: float) -> None:
        for worker in self.workers:
            super().drain(worker)
            self.sim.run(gap_s)

    @rule(key=st.sampled_from([None, "j"]), after=st.lists(PICK, max_size=1), expires=st.sampled_from([1, 600]))
    def enqueue_without_workers(self, key: str | None, after: list[int], expires: float) -> None:
        self.note("drain", None, DRAIN_S + 45)
        for worker in self.workers:
            self.sim.cluster.drain(self.sim.instance(worker), lambda: None)
        self.sim.run(DRAIN_S + 5)
        self.enqueue_quick(key=key, after=after, expires=expires)
        self.sim.run(3)
        self.check_counts()
        self.restart_stopped_workers()

    def restart_stopped_workers(self) -> None:
        for worker in self.workers:
            if not self.sim.instance(worker).is_up:
                self.sim.cluster.start(self.sim.instance(worker))

    # -- checks -------------------------------------------------------------------------------------------------------

    def check_counts(self) -> None:
        """A task is counted as waiting if, and only if, nothing but a free worker is needed for it to start."""
        with suppress(JournalError):
            before = self.sample().tasks
            backlogs = on_table(self.client, counts.backlogs)
            is_held = self.query("SELECT 1 FROM palm_tasks WHERE holder IS NOT NULL")
            if is_held or any(backlog.dispatchers for backlog in backlogs):
                return  # a worker is frozen, or has been restarted
            unfinished = [name for name in self.wishes if name in before and before[name].finished_at is None]
            if any(self.history._replayed(name, 0, self.now) for name in unfinished):
                return  # a replay changes whose turn it is
            expected, keys = Counter[str](), set()
            for name in unfinished:
                info, order = before[name], self.history.orders[name]
                is_due = max(info.due_at or 0, info.enqueued_at + self.wishes[name].options.get("delay", 0)) <= self.now
                is_free = info.key not in keys and not set(order.parents) & set(unfinished)
                has_failed_parent = any(one not in before or before[one].error for one in order.parents)
                if (info.start_by or self.now + 1) > self.now and not has_failed_parent:
                    expected["waiting"] += is_due and is_free
                    keys |= {info.key} - {None}
            if expected["waiting"]:
                reach("a task waits without a dispatcher")
            assert sum(backlog.waiting for backlog in backlogs) == expected["waiting"], f"wrong counts: {backlogs}"

    @rule(seconds=st.sampled_from([0, 1, 5, 30]))
    def watch(self, seconds: float) -> None:
        super().watch(seconds)
        with suppress(JournalError):
            tasks = self.sample().tasks
            for name in self.wishes.keys() & tasks.keys():
                self.check_fate(tasks[name], self.wishes[name])
                self.check_neighbours(tasks[name], self.wishes[name])
            self.check_start_order(tasks)
            self.check_rate()

    def check_fate(self, info: palm.TaskInfo, wish: Wish) -> None:
        """A task fails only for what it does itself, or for what happens to its worker."""
        faults = [fault for fault in self.history.faults if fault.kind != "registry" and fault.end >= wish.at]
        faults = [fault for fault in faults if fault not in self.crashes]
        if isinstance(info.error, palm.DeadLettered):
            reach("a task is dead-lettered")
            # Limit in docs/tasks.md: "A task whose process has crashed five times fails with `DeadLettered`. Deploys do
            # not count as crashes."
            # Limit in docs/tasks.md: "A takeover counts as a crash."
            crashes = [fault for fault in faults if fault.kind != "drain"]
            assert wish.crashes or wish.is_broken or len(crashes) >= 4, f"dead-lettered for another's crashes: {info}"
        if isinstance(info.error, palm.HandlerFailed) and info.error.kind == "TimeoutError":
            # Limit in docs/tasks.md: "A function's `timeout` includes the time for which its process was
            # frozen."
            was_frozen = any(fault.kind == "freeze" for fault in faults)
            assert wish.seconds > TIMEOUT_S or was_frozen, f"the timeout counted more than the function: {info}"
        starts = [run.start for run in self.history.runs.values() if run.task == info.id]
        if starts and "expires" in wish.options and not self.history.operations[info.id]:
            has_crashed = any(isinstance(one.error, palm.FateUnknown) for one in info.tries)
            is_late = min(starts) > info.enqueued_at + wish.options["expires"] + SLACK_S
            # Limit in docs/tasks.md: "After a crash or a takeover, it therefore runs regardless of
            # `expires`, or fails with `FateUnknown` if it is `at_most_once`, even if its function had not begun."
            is_excused = has_crashed or any(fault.kind in ("freeze", "drain") for fault in faults) and info.attempts > 1
            assert not is_late or is_excused, f"started after it had expired: {info}"

    def check_neighbours(self, info: palm.TaskInfo, wish: Wish) -> None:
        """A task that could start does not wait beside an idle worker."""
        since = self.now - MAX_IDLE_S
        if info.state != "waiting" or info.is_blocked or info.due_at or not self.is_ordinary(wish, since):
            return
        if wish.at > since or self.history._was_disturbed(None, since - RECOVERY_S, self.now):
            return
        if any(self.history.operations.values()) or any(one.at > since for one in info.tries):
            return
        assert any(run.end > since for run in self.history.runs.values()), f"held up beside idle workers: {info}"

    def check_start_order(self, tasks: dict[str, palm.TaskInfo]) -> None:
        """Tasks without options start in the order of enqueueing."""
        starts = {run.task: run.start for run in sorted(self.history.runs.values(), key=lambda run: -run.start)}
        plain = [
            name
            for name, wish in self.wishes.items()
            if name in starts and name in tasks and not wish.options and self.is_ordinary(wish, wish.at)
            if not (self.history.orders[name].key or self.history.orders[name].parents or self.history.operations[name])
        ]
        for first, second in combinations(plain, 2):
            is_same_lane = tasks[first].route == tasks[second].route
            if is_same_lane and starts[first] > starts[second] + SLACK_S + self.history.lag_s:
                # Limit in docs/tasks.md: "Tasks are claimed in order, but one can start after a later
                # one if their key has a `limit`, or if a fault delays its worker."
                was_interrupted = tasks[first].tries and tasks[first].tries[0].at < starts[first]
                was_disturbed = self.history._was_disturbed(None, starts[second] - RECOVERY_S, starts[first])
                assert was_interrupted or was_disturbed, f"{second} started before {first}"

    def check_rate(self) -> None:
        runs = sorted((run for run in self.history.runs.values() if run.function == "limited"), key=lambda r: r.start)
        for first, second in combinations(runs, 2):
            # Limit in docs/clients.md: "Instances do not otherwise coordinate: they can all make a call at the same
            # moment, and the share of an unhealthy one goes unused."
            if first.worker != second.worker and not self.coordinates_rates:
                continue
            if first.process != second.process:
                reach("a rate spans two processes")
            # Limit in docs/tasks.md: "A task can start sooner than its `rate` allows after a freeze, an
            # outage of etcd or lost commits."
            is_excused = self.history._had("rollback", None, first.start - LEASE_S, second.start)
            is_excused |= self.history._had("freeze", None, first.start - LEASE_S, first.start)
            if not self.coordinates_rates:  # the last start is in the registry
                is_excused |= self.history._had("registry", None, first.start - LEASE_S, second.start)
            assert second.start - first.start >= INTERVAL_S - LEASE_S or is_excused, f"over the rate: {second}"

    def heal_and_check(self) -> None:
        super().heal_and_check()
        self.watch(0)
        self.enqueue_without_workers("last", [], 600)

    def is_ordinary(self, wish: Wish, since: float) -> bool:
        """Whether nothing of its own has kept a task from starting since that time."""
        was_paused = wish.target in self.paused or self.paused_until.get(wish.target, 0) >= since
        return not (was_paused or wish.is_broken or wish.function == "limited")


def run_model(machine: type[Fates], examples_in_ci: int) -> None:
    is_long = bool(os.environ.get("PALM_ALL_EXAMPLES"))
    options = {"stateful_step_count": 10, "suppress_health_check": list(HealthCheck), "deadline": None}
    examples = 300 if is_long else examples_in_ci
    run_state_machine_as_test(machine, settings=settings(max_examples=examples, **options))


# The other rules of `Tasks` name its own servers.
for _name, _member in vars(Tasks).items():
    is_kept = _name in vars(Fates) or _name in ("operate", "advance", "lose_journal", "lose_commits")
    if hasattr(_member, RULE_MARKER) and not is_kept:
        setattr(Fates, _name, lambda self, *arguments, _rule=_member: _rule(self, *arguments))
