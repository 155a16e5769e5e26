"""The journal's tasks are those of a plain list in every field and count, whatever clients and dispatchers do.

The test calls the SQL of both sides directly, on a clock of its own, so it affords thousands of steps. Two namespaces
share the journal, with the same ids, keys and servers. The other models of tasks run the real dispatcher.
"""

from __future__ import annotations

import json
import logging
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import count, product
from logging.handlers import BufferingHandler
from math import inf
from random import Random

import msgspec
import pytest

import palm
from palm.core.message import StoredRetry
from palm.errors import SNOOZED, BadRequest
from palm.journal.pool import PooledJournal
from palm.journal.urls import open_journal
from palm.ports.journal import Journal, Transaction
from palm.tasks import blocking, counts, explanations
from palm.tasks.counts import Backlog
from palm.tasks.dispatch.expiry import Expiry
from palm.tasks.dispatch.outcomes import Claim, Crashed, Failed, Finished, Outcome, Released, Unstarted
from palm.tasks.dispatch.progress import ProgressReports
from palm.tasks.notices import work_channel
from palm.tasks.records import SCHEDULE_KEY, Lane, queue_for
from palm.tasks.requests import KEEP_S, NewTask, request_for
from palm.tasks.schedules import Schedules
from palm.tasks.table import TaskTable
from palm.tasks.waits import oldest_waits_s
from palm.wire.metadata import decode_metadata
from tests.support.examples_from_seeds import random_examples
from tests.support.rare_states import reach
from tests.tasks.plain_table import MAX_CRASHES, MAX_SHARED_CRASHES, SUSPECT_TURN_S, PlainTable, Task, Try
from tests.tasks.table_dispatcher import Clock, MemoryDatabase, TableDispatcher, own_clock, start_afresh

__all__ = ["own_clock"]  # a fixture

SERVERS = ("mail", "mail2")  # one name begins with the other, as do those of the functions
ROUTES = [
    ("mail.send",),
    ("mail.send2",),
    ("mail2.send",),
    ("mail.send2", "mail.send"),
    ("mail.send", "mail2.send2", "mail.send2"),
]
OPTIONS = {
    "delay": [4, 12, timedelta(seconds=4), -1],
    "expires": [0, 4, 12, 40],
    "key": ["k", "k", "k", "j"],
    "limit": [1, 2, 3, 3],
    "ordered": [False],
    "unique": ["u", "u", "v"],
    "after": [1, 1, 2],
    "when": ["failed", "failed", "ended"],
    "priority": [5],
    "keep": [0, 4, 12, 40, None],
    "headers": [{"owner": "ann"}],
}
ENDINGS = ["return", "return once", "split", "nothing", "raise", "time out", "retry", "wait", "crash", "undo"]
ENDINGS += ["snooze"]
USUAL_STEPS = ["enqueue", "end_claims"] * 2 + ["claim"] * 3 + ["wait", "replay", "release_suspects", "follow_new_task"]
OPTIONAL_STEPS = [
    *("cancel", "cancel_all", "delete", "replay_failed", "pause_or_resume", "set_schedule", "set_progress"),
    *("enqueue_for_one_key", "enqueue_dependents", "run_batch", "replay_after_checkpoint", "snooze_in_a_crowd"),
    *(
        "end_parents_of_condition",
        "overtake_claim",
        "end_stale_claim",
        "replace_dispatcher",
        "crash_repeatedly",
        "recall_and_move",
        "park_tasks_of_one_key",
        "claim_too_late",
    ),
]
TICK_S = 1 / 64
"""Times are multiples of this, so that they are exact, and can fall on a deadline."""
SCHEDULE_S = 10


class NotifyingJournal:
    """A journal that passes the text of each notification to its `listeners` at once, at the commit."""

    def __init__(self, journal: Journal) -> None:
        self.read = journal.read
        self.journal, self.dialect, self.url, self.failures = journal, journal.dialect, journal.url, ()
        self.listeners: list[Callable[[str, str], None]] = []

    @contextmanager
    def transaction(self, *, read_only: bool = False) -> Iterator[Transaction]:
        sent = []
        with self.journal.transaction(read_only=read_only) as tx:
            tx.notify = lambda channel, text="": sent.append((channel, text))
            yield tx
        for notification, listener in product(sent, self.listeners):
            listener(*notification)


class Namespace:
    """Does each step both in the journal and in a `PlainTable`."""

    def __init__(self, journal: Journal, name: str, rng: Random) -> None:
        self.journal, self.name, self.rng = journal, name, rng
        self.table, self.plain = TaskTable(journal, name), PlainTable()
        self.plain.now = Clock.now
        self.numbers = count()
        self.dispatchers = [self.new_dispatcher(server) for server in (*SERVERS, SERVERS[0])]
        self.held: dict[Claim, tuple[TableDispatcher, Task]] = {}
        self.ended: dict[Claim, tuple[TableDispatcher, Task]] = {}
        self.schedule: Task | None = None
        """The next task of the schedule. It is due when the schedule fires."""
        self.last_scheduled: Task | None = None
        # Each example uses only some routes, options and endings, so that these meet often.
        self.routes = rng.choices(ROUTES, k=rng.randint(1, 3))
        self.option_rates = {name: rng.choice([0, 0, 0.3, 0.7]) for name in OPTIONS}
        self.option_rates["limit"] = rng.choice([0, 0.7, 1])
        self.option_rates["ordered"] = rng.choice([0, 0.5, 1])
        self.option_rates["keep"] = 0.7
        self.endings = ["return", *rng.sample(ENDINGS, 4)]

    def new_dispatcher(self, server: str) -> TableDispatcher:
        return TableDispatcher(self.journal, self.name, server, f"{self.name}-{next(self.numbers)}")

    def on_notification(self, channel: str, text: str) -> None:
        for dispatcher in self.dispatchers:
            if channel == work_channel(self.name, dispatcher.server):
                dispatcher.notices.append(text)

    def pick(self, *states: str) -> Task | None:
        """Choose a task, usually in one of these states."""
        tasks = self.plain.existing()
        preferred = [task for task in tasks if task.public_state in states and self.rng.random() < 0.9]
        return self.rng.choice(preferred or tasks or [None])

    def is_useful(self, step: str) -> bool:
        """Whether a step has tasks to work on. Few tasks are unfinished at a time, so that each goes through a lot."""
        states = Counter(task.state for task in self.plain.tasks if self.plain.exists(task))
        unfinished = states.total() - states["done"] - states["failed"] - states["cancelled"]
        has_timers = (
            states["scheduled"] or self.schedule or any(task.start_by for task in self.plain.existing("waiting"))
        )
        return bool(
            {
                "enqueue": unfinished < 7,
                "enqueue_for_one_key": unfinished < 6,
                "park_tasks_of_one_key": unfinished < 6,
                "enqueue_dependents": 0 < unfinished < 7,
                "run_batch": unfinished < 6,
                "snooze_in_a_crowd": unfinished < 6,
                "end_parents_of_condition": unfinished < 6,
                "replay_after_checkpoint": unfinished < 6,
                "claim_too_late": unfinished < 6,
                "claim": states["ready"],
                "crash_repeatedly": states["ready"],
                "follow_new_task": unfinished < 9,
                "end_claims": self.held,
                "overtake_claim": states["running"],
                "set_progress": self.held,
                "end_stale_claim": self.ended,
                "replace_dispatcher": self.held,
                "release_suspects": states["suspect"],
                "replay": states["failed"] or states["cancelled"],
                "replay_failed": states["failed"],
                "recall_and_move": unfinished < 4,
                "wait": has_timers or self.rng.random() < 0.3,
            }.get(step, unfinished)
        )

    def generate_filter(self) -> dict:
        return {"server": self.rng.choice([None, *SERVERS]), "function": self.rng.choice(["", "send", "mail.send2"])}

    # -- clients ------------------------------------------------------------------------------------------------------

    def enqueue_for_one_key(self) -> None:
        """Queue tasks with limits behind one without, so that several can be unblocked at once."""
        routes, rates, key = self.routes, self.option_rates, f"key {next(self.numbers)}"
        self.routes, self.option_rates = routes[:1], {}
        differences = [{"delay": 4}, {"delay": 12}, {"unique": key}, {"after": 1}, {"priority": 5}, {"limit": 4}]
        for options in {"limit": None}, self.rng.choice(differences), {}:
            self.enqueue(**{"key": key, "limit": 3} | options)
            self.check()
        self.routes, self.option_rates = routes, rates
        for task in [task for task in self.plain.tasks if task.key == key and task.limit is None][::-1]:
            self.cancel(task)
            self.check()

    def park_tasks_of_one_key(self) -> None:
        """Let tasks with `ordered=False` wait for a delay, a retry or a snooze, while later ones want their slots."""
        routes, rates, first = self.routes, self.option_rates, len(self.plain.tasks)
        self.routes, self.option_rates = routes[:1], {}
        shared = {"key": f"key {next(self.numbers)}", "limit": self.rng.choice([None, 2]), "ordered": False, "keep": 4}
        self.enqueue(**shared)
        self.check()
        self.enqueue(self.rng.choice([None, self.plain.tasks[-1:]]), delay=12, **shared)
        self.check()
        self.enqueue(**shared | {"ordered": self.rng.random() < 0.3})
        self.routes, self.option_rates = routes, rates
        for _ in range(8):
            self.check()
            tasks = [task for task in self.plain.tasks[first:] if task.state in ("ready", "running")]
            if not tasks or self.rng.random() < 0.2:
                self.wait(4)
            elif (task := self.rng.choice(tasks)).claim:
                self.end_claims(self.rng.choice(["return", "retry", "snooze"]), task)
            else:
                self.claim(task, 1)

    def enqueue_dependents(self) -> None:
        for parents in 1, 2:
            self.check()
            self.enqueue(after=parents, when=self.rng.choice(["done", *OPTIONS["when"]]))

    def end_parents_of_condition(self) -> None:
        """Finish, cancel, replay and delete the two parents of a task with `when`, in any order."""
        parents = self.enqueue_plain(ROUTES[0], 2)
        self.enqueue(parents, when=self.rng.choice(OPTIONS["when"]), unique=None)
        self.check()
        self.claim(parents[0], 2)
        if self.rng.random() < 0.4:
            self.enqueue(parents, when="failed", unique=None, expires=None)
            self.check()
            self.end_claims("return", *(parent for parent in parents if parent.claim))
        for parent in self.rng.choices(parents, k=5):
            self.check()
            if not self.plain.exists(parent):
                continue
            if self.rng.random() < 0.3:
                self.table.delete(parent.id)
                self.plain.delete(parent)
            elif parent.state == "running" and self.rng.random() < 0.3:
                self.cancel(parent)
            elif parent.claim:
                self.end_claims(self.rng.choice(["return", "return", "raise", "time out"]), parent)
            elif parent.state == "ready":
                self.claim(parent, 2)
            else:
                self.replay(parent)

    def enqueue(self, parents: list[Task] | None = None, **given: object) -> None:
        rng, now = self.rng, Clock.now
        options = {name: rng.choice(OPTIONS[name]) for name, rate in self.option_rates.items() if rng.random() < rate}
        options |= given
        if "key" not in options:
            options.pop("limit", None)
            options.pop("ordered", None)
        picked = [self.pick("waiting", "running") for _ in range(options.pop("after", 0))]
        parents = parents or list(dict.fromkeys(filter(None, picked)))
        if not parents:
            options.pop("when", None)
        route, delay = rng.choice(self.routes), options.get("delay", 0)
        due_at = now + max(0, delay.total_seconds() if isinstance(delay, timedelta) else delay)
        start_by = now + options["expires"] if options.get("expires") is not None else None
        if rng.random() < 0.3:  # the same times as datetimes
            options |= {"delay": None, "at": datetime.fromtimestamp(due_at, UTC)}
            options["expires"] = start_by and datetime.fromtimestamp(start_by, UTC)
        request = request_for(list(route), after=[parent.id for parent in parents], **options)

        old_ids = [task.id for task in self.plain.tasks if "@" not in task.id]
        old_ids = [id for id in old_ids if (owner := self.plain.find(id)) is None or owner.route == route]
        ids = [f"task {next(self.numbers)}" for _ in range(rng.choice([1, 1, 2, 3]))]
        ids = rng.choice([ids, ids, [""] * len(ids), [*ids, rng.choice(old_ids or ids)]])
        new_tasks = [NewTask(id, "", rng.choice([b"1", b"1", b"2"])) for id in ids]
        for new, returned_id in zip(new_tasks, self.table.add(request, new_tasks), strict=True):
            task = Task(new.id or returned_id, route, new.payload, now, parents=parents, due_at=due_at)
            self.apply_options(task, options)
            task.start_by, task.is_blocked = start_by, bool(task.key or parents)
            task.when = options.get("when", "done")
            task.is_undecided = task.when != "done"
            if start_by is None and not parents:
                task.unique = options.get("unique")
            assert returned_id in self.add(task, None if parents else options.get("unique"))
        self.sweep_if_notified_in_sql()

    def sweep_if_notified_in_sql(self) -> None:
        """PostgreSQL's insertions notify from within their statement, which `NotifyingJournal` does not see."""
        for dispatcher in self.dispatchers if self.journal.dialect == "postgresql" else ():
            dispatcher.sweep()

    def apply_options(self, task: Task, options: dict) -> None:
        keep = options.get("keep", KEEP_S)
        task.keep_s, task.priority = inf if keep is None else keep, options.get("priority", 0)
        task.key, task.limit, task.headers = options.get("key"), options.get("limit"), options.get("headers", {})
        task.is_ordered = options.get("ordered", True)

    def add(self, task: Task, unique: str | None) -> list[str]:
        """Add a task to the plain table, and return the ids that may stand for it."""
        if self.plain.find(task.id) and not (unique and self.plain.find(task.id) in self.plain.absorbing(task, unique)):
            reach("an id exists already")
            return [task.id]
        if unique and (twins := self.plain.absorbing(task, unique)):
            reach("a waiting task absorbs an enqueue")
            return [twin.id for twin in twins]
        for old in self.plain.tasks:
            if old.id == task.id:
                reach("an id is used again")
                old.is_deleted = True
        self.plain.tasks.append(task)
        return [task.id]

    def enqueue_after_unknown_task(self) -> None:
        with pytest.raises(palm.NoSuchTask):
            self.table.add(request_for("mail.send", after=["unknown"]), [NewTask("", "", b"")])

    def set_schedule(self) -> None:
        route, overlap = self.rng.choice(self.routes), self.rng.random() < 0.3
        options = {name: self.rng.choice(OPTIONS[name]) for name in ("keep", "priority", "headers")}
        request, schedules = request_for(list(route), **options), Schedules(self.journal, self.name)
        schedules.put("tick", f"*/{SCHEDULE_S} * * * * *", "UTC", request, NewTask("", "", b"3"), overlap)
        self.schedule = Task("", route, b"3", 0, due_at=(Clock.now // SCHEDULE_S + 1) * SCHEDULE_S)
        self.apply_options(self.schedule, options | {"key": None if overlap else SCHEDULE_KEY + "tick"})
        self.check()
        self.wait(SCHEDULE_S)
        self.check()
        if task := self.last_scheduled:
            self.claim(task if task.state == "ready" else None, 1)
            self.check()
            self.cancel(task if self.plain.exists(task) and self.rng.random() < 0.5 else None)
            self.follow(task)

    def cancel(self, task: Task | None = None) -> None:
        if task := task or self.pick("running", self.rng.choice(["running", "waiting"])):
            assert self.table.cancel(task.id) == task.is_unfinished
            if task.is_unfinished:
                self.plain.cancel(task)

    def cancel_all(self) -> None:
        state, wanted = self.rng.choice([None, "waiting", "running"]), self.generate_filter()
        tasks = [task for task in self.plain.existing(state, **wanted) if task.is_unfinished]
        left = [task for task in tasks if task.is_conditional and not wanted["function"]]
        assert self.table.cancel_all(state, **wanted) == (len(tasks) - len(left), len(left))
        for task in [task for task in tasks if task not in left]:
            self.plain.cancel(task)

    def delete(self) -> None:
        if task := self.pick("running", "waiting", "failed"):
            self.table.delete(task.id)
            self.plain.delete(task)

    def replay(self, task: Task | None = None) -> None:
        task = task or self.pick("failed")
        if task and task.public_state != "failed":
            with pytest.raises(BadRequest):
                self.table.replay(task.id)
        elif task and self.is_replay_predictable([task]):
            routes = {queue_for(list(one.route), 0).route for one in self.plain.with_dependents([task])}
            assert self.table.routes_of_replay(self.table.look_up(task.id, "number")) == routes
            if task.replay_from == "nowhere" or self.plain.is_compensated(task):
                reach("a replay is refused")
                with pytest.raises(BadRequest, match="--no-safe"):
                    self.table.replay(task.id)
            resume = self.generate_resume([task])
            outcome = self.table.replay(task.id, resume=resume, safe=False)
            assert outcome.replayed == self.plain.replay([task], resume=resume, is_by_id=True)

    def replay_failed(self) -> None:
        wanted = self.generate_filter()
        tasks = [task for task in self.plain.existing(**wanted) if task.state == "failed"]
        if self.is_replay_predictable(tasks):
            resume = self.generate_resume(tasks)
            outcome = self.table.replay_failed(**wanted, resume=resume, safe=False)
            assert outcome.replayed == self.plain.replay(tasks, resume=resume, is_by_id=False)

    def generate_resume(self, tasks: list[Task]) -> bool:
        tasks = self.plain.with_dependents(tasks)
        may_lack_input = any(len(task.input) > 1 or task.replay_from == "nowhere" for task in tasks)
        return not may_lack_input and self.rng.random() < 0.4

    def is_replay_predictable(self, tasks: list[Task]) -> bool:
        """A parent that is gone counts for as long as its row happens to remain, unless it was deleted unfinished."""
        # Limit in docs/tasks.md: "A replay, or a function that is still running, may then find them
        # gone."
        parents = [parent for task in self.plain.with_dependents(tasks) for parent in task.parents]
        return all(self.plain.exists(one) or (one.is_deleted and one.state != "done") for one in parents)

    def pause_or_resume(self) -> None:
        target, paused = self.rng.choice(["", "mail", "mail2", "mail.send", "mail2.send2"]), self.plain.paused
        if not paused or self.rng.random() < 0.3:
            self.table.pause(target)
            paused.add(target)
        else:
            resumed = {one for one in paused if target in ("", one, one.partition(".")[0])}
            for dispatcher in self.dispatchers:  # only living ones are notified
                dispatcher.beat()
            assert self.table.resume(target) == sorted(resumed)
            paused -= resumed
        assert self.table.paused() == sorted(paused)

    # -- dispatchers --------------------------------------------------------------------------------------------------

    def lane_of(self, task: Task) -> Lane:
        route, priority, stage, is_split = task.lane
        return Lane(queue_for(list(route), priority).key, stage, int(is_split))

    def claim(self, like: Task | None = None, wanted: int = 0) -> None:
        """Claim tasks from the lane of `like`, or of any ready task."""
        self.set_time(Clock.now + TICK_S)
        ready = [task for task in self.plain.tasks if task.state == "ready"]
        if not ready:
            return
        like, wanted = like or self.rng.choice(ready), wanted or self.rng.choice([1, 1, 2, 5])
        dispatcher = self.rng.choice([one for one in self.dispatchers if one.server == like.server])
        lane = self.lane_of(like)
        ready = [task for task in ready if (task.server, task.lane) == (like.server, like.lane) and not task.claim]
        ready = [] if self.plain.is_paused(like) else ready
        if lane in dispatcher.claims.plain_turn_at:  # its order is a matter of fairness
            wanted = max(wanted, len(ready))
        if wanted > 1:
            self.plain.lanes_claimed_in_batches.add(like.lane)
        dispatcher.claims.serial += 1
        with dispatcher.transaction() as tx:
            claims = tx.run(dispatcher.lanes.claim(tx, lane, wanted)) if lane in dispatcher.lanes.pending else []
        tasks = [task for task in ready[:wanted] if not self.plain.is_late(task)]
        if len(tasks) < len(ready[:wanted]):
            reach("a claim finds an expired task")
        assert [claim.id for claim in claims] == [task.id for task in tasks]
        for claim, task in zip(claims, tasks, strict=True):
            check_claim(claim, task)
            self.plain.snooze_turns[task.lane] += task.due_at != task.resumed_due_at
            self.plain.start(task, dispatcher.id, claim)
            self.held[claim] = dispatcher, task

    def claim_too_late(self) -> None:
        self.enqueue(expires=4, keep=12)
        self.check()
        if (task := self.plain.tasks[-1]).state == "ready" and (task.start_by or 0) > Clock.now:
            self.set_time(task.start_by)
            self.claim(task, 5)

    def end_claims(self, ending: str = "", *only: Task) -> None:
        """Store outcomes for some of one dispatcher's claims."""
        if not self.held:
            return
        claims = [task.claim for task in only] or self.rng.sample(list(self.held), min(len(self.held), 3))
        dispatcher, _ = self.held[claims[0]]
        claims = [claim for claim in claims if self.held[claim][0] is dispatcher]
        endings = [ending] if ending else self.rng.sample(self.endings, self.rng.choice([1, 3]))
        outcomes = [self.generate_outcome(claim, self.rng.choice(endings)) for claim in claims]
        self.record(dispatcher, outcomes)
        for outcome in outcomes:
            _, task = self.held[outcome.claim]
            if task.state == "running":
                self.apply_outcome(task, outcome)
            elif isinstance(outcome, Finished) and (outcome.is_once or not task.restarts):
                self.apply_late_outcome(task, outcome)
            if not (isinstance(outcome, Failed) and outcome.is_running):
                self.release(outcome.claim)

    def record(self, dispatcher: TableDispatcher, outcomes: list[Outcome]) -> None:
        with dispatcher.transaction() as tx:
            to_settle = tx.run(dispatcher.claims.record(tx, outcomes, lambda lane: lane.target.server))
        dispatcher.on_stored(outcomes, to_settle)

    def release(self, claim: Claim) -> None:
        _, task = self.ended[claim] = self.held.pop(claim)
        task.claim = None

    def generate_outcome(self, claim: Claim, ending: str) -> Outcome:
        """Return an outcome. Through a client, one claim may cover several stages."""
        stage, stages = claim.lane.stage, len(claim.lane.queue.route)
        last = self.rng.choice([stage, stage, self.rng.randrange(stage, stages)])
        result, is_past_once = b"r%d" % next(self.numbers), last > stage and self.rng.random() < 0.5
        error = palm.HandlerFailed(kind=SNOOZED if ending == "snooze" else "ValueError", text="no", instance="raiser")
        match ending:
            case "return" | "return once" | "split" | "nothing":
                results = {"split": (result, b"more"), "nothing": ()}.get(ending, (result,))
                return Finished(claim, results, "", last + 1, ending == "return once")
            case "return the same":
                return Finished(claim, (b"same",), "", stage + 1, False)
            case "snooze" if claim.lane.is_split:
                return Unstarted(claim)
            case "retry" | "wait" | "snooze" if not claim.lane.is_split:
                tries = claim.failed_tries + (ending == "retry")
                retry = StoredRetry(tries, self.rng.choice([1, 4]) * 10**9, last, result if last > stage else None)
                return Failed(claim, error, retry, is_past_once=is_past_once)
            case "crash":
                return Crashed(claim, "the child process died")
            case "undo":
                return Unstarted(claim)
            case "time out" if claim in self.held and self.held[claim][1].state != "running":
                return Released(claim)
        return Failed(claim, error, is_running=ending == "time out", is_past_once=is_past_once)

    def apply_outcome(self, task: Task, outcome: Outcome) -> None:
        plain = self.plain
        match outcome:
            case Finished(_, results, _, next_stage, is_once) if results and next_stage < len(task.route):
                task.go_to_stage(next_stage, results, is_once)
                task.state, task.due_at, task.visiting = "ready", plain.now, task.route[next_stage].partition(".")[0]
                task.attempts -= 1
            case Finished(_, results):
                task.results = results
                plain.finish(task, None)
            case Failed(_, error, None, _, is_past_once):
                plain.record_try(task, type(error), "raiser")
                plain.finish(task, type(error))
                task.replay_from = "nowhere" if is_past_once else task.replay_from
            case Failed(_, error, retry, _, is_past_once):
                if error.kind == SNOOZED:
                    reach("a task snoozes")
                    task.attempts -= 1
                    task.is_snoozed = True
                else:
                    plain.record_try(task, type(error), "raiser")
                if retry.tries > task.failed_tries or error.kind == SNOOZED:  # otherwise it waits for a deploy
                    task.crashes, task.start_by = 0, None
                task.state, task.due_at, task.failed_tries = "scheduled", plain.now + retry.delay / 1e9, retry.tries
                task.is_parked = not task.is_ordered
                task.stage, task.inputs = retry.stage, (retry.payload,) if retry.payload else task.inputs
                task.replay_from = "stage" if is_past_once else task.replay_from
            case Crashed():
                plain.crash(task, is_shared=False)
            case Unstarted():
                plain.undo_start(task)

    def apply_late_outcome(self, task: Task, outcome: Finished) -> None:
        if outcome.is_once:
            reach("an at-most-once stage finishes after its task")
        if outcome.results and outcome.next_stage < len(task.route):
            task.go_to_stage(outcome.next_stage, outcome.results, outcome.is_once)
            return
        task.results, task.may_drop_results = outcome.results, not outcome.is_once
        if task.is_unfinished:
            self.plain.finish(task, None)

    def overtake_claim(self) -> None:
        """Cancel a running task, and replay it before or after its function returns."""
        task = self.rng.choice([task for task in self.plain.tasks if task.state == "running"])
        self.cancel(task)
        ending = self.rng.choice(["return once", "return once", *self.endings])
        for step in self.rng.sample([partial(self.replay, task), partial(self.end_claims, ending, task)], 2):
            self.check()
            if self.plain.exists(task):
                step()

    def follow_new_task(self) -> None:
        """Follow a task with several options, which otherwise rarely meet in one."""
        before = len(self.plain.tasks)
        names = self.rng.sample(["delay", "expires", "key", "after", "keep"], self.rng.randint(0, 3))
        names += ["when"] * self.rng.randint(0, 1)
        if "after" in names:
            self.enqueue(keep=self.rng.choice([0, 4]), expires=None, after=0)
            self.check()
        self.enqueue(**{name: self.rng.choice(OPTIONS[name]) for name in names})
        if len(self.plain.tasks) > before:
            self.follow(self.plain.tasks[-1])

    def follow(self, followed: Task) -> None:
        """Take a task, and those that it waits for, through claims, retries, cancellations and replays."""
        for _ in range(8):
            self.check()
            task = next((one for one in followed.parents if one.state != "done" and self.plain.exists(one)), followed)
            task = followed if self.rng.random() < 0.2 else task
            if task.state == "done" or not self.plain.exists(task):
                return
            if task.is_unfinished and self.rng.random() < 0.2:
                self.cancel(task)
            elif task.claim and self.rng.random() < 0.7:
                self.end_claims(self.rng.choice(["return", "return once", "undo", *ENDINGS]), task)
            elif task.state == "ready" and not task.claim:
                self.claim(task, 1)
            elif task.public_state == "failed" and not (task is self.last_scheduled and task.claim):
                self.replay(task)
            else:
                self.wait(SCHEDULE_S if task is self.last_scheduled else 0)

    def claim_the_rest(self) -> None:
        """Replay and claim what is left, because only a claim shows a task's input and its counts of tries."""
        self.check()
        for task in [task for task in self.plain.existing("failed") if task.stage and task.replay_from == "stage"]:
            if self.plain.exists(task):
                self.replay(task)
                self.check()
        for task in self.plain.tasks[:]:
            if task.state == "ready" and task.tries:
                self.claim(task, 5)
                self.check()

    def end_stale_claim(self) -> None:
        """Store an outcome for a claim that has ended or was taken over, which must change nothing."""
        if self.ended:
            again = [claim for claim, (_, task) in self.ended.items() if task.claim]
            claim = self.rng.choice(again or list(self.ended))
            dispatcher, task = self.ended[claim]
            if task.claim and self.held[task.claim][0] is dispatcher:
                reach("a dispatcher repeats an outcome during its next claim")
            self.record(dispatcher, [self.generate_outcome(claim, self.rng.choice(ENDINGS))])

    def set_progress(self, claim: Claim | None = None) -> None:
        """Report from any claim. It counts unless the task has been claimed again, or has crashed, since."""
        claims = self.held if claim else self.rng.choice([self.held, self.ended])
        if not claims:
            return
        claim = claim or self.rng.choice(list(claims)[-3:])
        (dispatcher, task), reports, value = claims[claim], ProgressReports(lambda: None), next(self.numbers)
        fence = decode_metadata(claim.message_metadata(is_local=True)).fence
        reports.add(fence, claim.lane.stage, b"%d" % value)
        with dispatcher.transaction() as tx:
            reports.store(tx, None)
        if task.started_at == claim.claimed_at and task.crashes <= claim.crashes:
            task.progress, task.progress_input = (claim.lane.stage, value), input_of(claim)

    def replay_after_checkpoint(self) -> None:
        """Fail a second stage that has a checkpoint, and replay it with the same input or with another."""
        [task] = self.enqueue_plain(ROUTES[-2], 1)
        for ending in "return the same", "raise", self.rng.choice(["return the same", "return once"]), "raise":
            if task.state == "failed":
                self.replay(task)
                self.check()
            if task.state == "ready":
                self.claim(task, 1)
            if not task.claim:
                return
            if task.stage:
                self.set_progress(task.claim)
            self.end_claims(ending, task)
            self.check()

    def replace_dispatcher(self, old: TableDispatcher | None = None) -> None:
        """Let a dispatcher die, or stop with or without a cause, and have a new one take over."""
        how = "die" if old else self.rng.choice(["die", "drain", "hang"])
        old = old or self.rng.choice([*self.dispatchers, *(dispatcher for dispatcher, _ in self.held.values())])
        claims = {claim: task for claim, (dispatcher, task) in self.held.items() if dispatcher is old}
        running = [task for task in claims.values() if task.state == "running"]
        with old.transaction() as tx:
            listed = tx.run(old.claims.held(tx))
            assert {id for id in listed if listed[id]} == {task.claim.claim_id for task in running}
            if how != "die":
                old.claims.interrupt(tx, [claim.claim_id for claim in claims], "it hung" if how == "hang" else "")
            old.roster.leave(tx, holds_claims=False)
        new = self.dispatchers[self.dispatchers.index(old)] = self.new_dispatcher(old.server)
        with new.transaction() as tx:
            assert sorted(new.claims.take_over(tx)) == sorted(task.id for task in running if how == "die")
        new.sweep()
        for task in running:
            if how == "drain":
                task.state, task.start_by = "ready", None
            else:
                self.plain.crash(task, is_shared=how == "die" and len(running) > 1)
        for claim in claims:
            self.release(claim)

    def release_suspects(self) -> None:
        for dispatcher in self.dispatchers[: len(SERVERS)]:
            with dispatcher.transaction() as tx:
                tx.run(dispatcher.claims.release_suspect(tx))
            self.plain.release_suspect(dispatcher.server)

    def enqueue_plain(self, route: tuple[str, ...], count: int) -> list[Task]:
        """Add tasks in a lane of their own. They are not kept long, because each task slows down every check."""
        priority = -1 - next(self.numbers) % 100
        tasks = [Task(f"task {next(self.numbers)}", route, b"1", Clock.now, priority, 4) for _ in range(count)]
        request = request_for(list(route), priority=priority, keep=4)
        self.table.add(request, [NewTask(task.id, "", task.payload) for task in tasks])
        self.sweep_if_notified_in_sql()
        self.plain.tasks += tasks
        self.check()
        return tasks

    def crash_repeatedly(self) -> None:
        """Crash the child process or the dispatcher of some tasks, perhaps until they are dead-lettered."""
        if self.rng.random() < 0.6:
            count, crashes = self.rng.choice([(1, MAX_CRASHES), (1, MAX_CRASHES), (2, MAX_SHARED_CRASHES)])
            tasks, is_child = self.enqueue_plain(self.rng.choice(self.routes), count), False
        else:
            tasks = [task for task in self.plain.tasks if task.state == "ready"][:1]
            is_child, crashes = True, self.rng.choice([2, MAX_CRASHES])
        for _ in range(crashes):
            for _ in tasks if tasks[0].state == "suspect" else ():
                self.wait(SUSPECT_TURN_S)
                self.settle()
                self.release_suspects()
                self.release_suspects()
            self.settle()
            self.claim(tasks[0], len(tasks))
            self.settle()
            if tasks[0].state != "running":
                return
            if is_child:
                self.end_claims("crash", tasks[0])
            else:
                self.replace_dispatcher(self.held[tasks[0].claim][0])
            self.settle()

    def run_batch(self) -> None:
        """Claim several tasks at once, and end them together, as for a quick function."""
        tasks = self.enqueue_plain(self.rng.choice(self.routes), 3)
        self.claim(tasks[0], 3)
        self.check()
        self.end_claims(self.rng.choice(["return", "retry", ""]), *(task for task in tasks if task.claim))
        self.check()
        self.wait()

    def snooze_in_a_crowd(self) -> None:
        """Let the oldest tasks of a lane snooze while later ones are ready, and claim them all one by one."""
        tasks = self.enqueue_plain(self.rng.choice(self.routes), 4)
        for task in tasks[:2]:
            self.claim(task, 1)
            self.check()
            if task.claim:
                self.end_claims("snooze", task)
                self.check()
        self.wait(4)
        for _ in tasks:
            self.check()
            self.claim(tasks[-1], 1)

    def recall_and_move(self) -> None:
        """Take back the tasks that visit the second server, and perhaps pass a lane to it again."""
        home, other = self.dispatchers[0], SERVERS[1]
        [like] = self.enqueue_plain(ROUTES[-1], 1)
        self.claim(like)
        if like.claim:
            self.end_claims("return", like)
        self.check()
        with home.transaction() as tx:
            home.claims.recall(tx, other)
        for task in self.plain.tasks:
            if task.home == home.server and task.state != "running":
                task.visiting = None
        self.check()
        if like.stage == 1 and self.rng.random() < 0.7:
            reach("a lane is moved")
            with home.transaction() as tx:
                tx.run(home.lanes.move(tx, self.lane_of(like), other))
            for task in self.plain.tasks:
                if task.lane == like.lane and task.state == "ready" and not task.claim:
                    task.visiting = other
            self.check_counts()
        self.follow(like)

    # -- time ---------------------------------------------------------------------------------------------------------

    def set_time(self, now: float) -> None:
        Clock.now = self.plain.now = now

    def wait(self, seconds: float = 0) -> None:
        """Wait for some time, or until just before or exactly when something is due."""
        times = [at for task in self.plain.tasks for at in (task.due_at, task.start_by or 0, task.kept_until)]
        first = min((at for at in times if Clock.now < at < Clock.now + 60), default=Clock.now + 1)
        self.set_time(
            Clock.now + seconds if seconds else self.rng.choice([first, first, first - TICK_S, Clock.now + 4])
        )
        late = [task for task in self.plain.existing() if self.plain.is_late(task) and task.keep_s]
        if late and late[0].state == "ready" and not seconds and self.rng.random() < 0.7:
            self.claim(late[0], 5)
        elif late and self.rng.random() < 0.5:
            reach("a client reads an expired task before a dispatcher does")
            assert type(self.table.info(late[0].id).error) is palm.DeadlineExpired
            self.plain.finish(late[0], palm.DeadlineExpired)
            self.plain.fail_dependents()

    def fire_schedule(self) -> None:
        template, last = self.schedule, self.last_scheduled
        if template is None or template.due_at > Clock.now:
            return
        earlier = [task for task in self.plain.tasks if task.key == template.key]
        if template.key and (any(task.is_unfinished or task.claim for task in earlier) or last and last.is_unfinished):
            reach("a schedule skips a firing")
        else:
            id = f"tick@{datetime.fromtimestamp(template.due_at, UTC):%Y-%m-%dT%H:%M:%SZ}"
            task = self.last_scheduled = Task(id, template.route, template.payload, Clock.now, due_at=Clock.now)
            task.priority, task.keep_s, task.headers = template.priority, template.keep_s, template.headers
            task.key, task.is_blocked = template.key, bool(template.key)
            self.plain.tasks.append(task)
        template.due_at = (Clock.now // SCHEDULE_S + 1) * SCHEDULE_S

    def settle(self) -> list[palm.TaskInfo]:
        """Let the dispatchers catch up, bring the plain table up to date, and return the journal's tasks."""
        self.work()
        if self.schedule and self.schedule.due_at <= Clock.now:
            self.sweep_if_notified_in_sql()
            self.work()
        is_past_keep = any(task.kept_until <= Clock.now and self.plain.exists(task) for task in self.plain.tasks)
        if self.rng.random() < (0.7 if is_past_keep else 0.2) or any(map(self.plain.is_late, self.plain.tasks)):
            with self.dispatchers[0].transaction() as tx:
                servers = tx.run(blocking.servers_past_deadline(tx))
                late = [number for server in servers for number in tx.run(blocking.past_deadline(tx, server))]
                expired = blocking.expire(tx, late)
                Expiry(self.rng.choice(SERVERS)).delete(tx)
            self.dispatchers[0].settle(expired)
            self.work()
        if any(task.is_snoozed for task in self.plain.tasks):
            for dispatcher in self.dispatchers:
                dispatcher.queue_snoozed()
            self.work()
        infos = self.table.latest(limit=1_000)
        self.fire_schedule()
        self.plain.expire()
        still_scheduled = {info.id for info in infos if info.due_at is not None}
        self.plain.unblock({info.id for info in infos if info.is_blocked}, still_scheduled)
        self.plain.wake_snoozed(still_scheduled)
        return infos

    def work(self) -> None:
        for _ in range(100):
            if not (busy := [dispatcher for dispatcher in self.dispatchers if dispatcher.has_work]):
                return
            for dispatcher in busy:
                dispatcher.work()
        raise AssertionError("the dispatchers never come to rest")

    # -- checks -------------------------------------------------------------------------------------------------------

    def check(self) -> None:
        infos, tasks = self.settle()[::-1], self.plain.existing()
        assert [info.id for info in infos] == [task.id for task in tasks]
        for info, task in zip(infos, tasks, strict=True):
            assert fields_of(info) == expected_fields(task)
        self.rng.choice([self.check_counts, self.check_filter, self.check_holders, self.check_one_task])()

    def check_counts(self) -> None:
        for dispatcher in self.dispatchers:
            dispatcher.beat()
        dispatchers = [dispatcher.server for dispatcher in self.dispatchers]
        expected = [Backlog(server, dispatchers.count(server), **self.plain.counts(server)) for server in SERVERS]
        assert counts.backlogs(self.table) == expected
        waits_s = oldest_waits_s(self.table)
        assert [waits_s.get(server, 0) for server in SERVERS] == list(map(self.plain.oldest_wait_s, SERVERS))

    def check_filter(self) -> None:
        state, wanted = self.rng.choice([None, "waiting", "running", "done", "failed"]), self.generate_filter()
        tasks, limit = self.plain.existing(state, **wanted)[::-1], self.rng.choice([2, 100])
        assert [info.id for info in self.table.latest(state, limit=limit, **wanted)] == [t.id for t in tasks[:limit]]
        if state == "failed":
            failed = [task.id for task in tasks if task.state == "failed"]
            assert [info.id for info in self.table.latest(state, with_cancelled=False, **wanted)] == failed
            assert sum(group.tasks for group in counts.error_groups(self.table, **wanted)) == len(failed)

    def check_holders(self) -> None:
        """A function is listed if its task has ended, or if it holds a key that is in demand."""
        in_demand = {task.key for task in self.plain.tasks if task.is_blocked and task.key} | {SCHEDULE_KEY + "tick"}
        expected = [
            ("" if task.is_deleted else task.id, task.dispatcher, Clock.now - task.started_at, task.state != "running")
            for task in self.plain.tasks
            if task.claim and (task.key or not task.is_deleted) and (task.state != "running" or task.key in in_demand)
        ]
        holders = [holder for holder in explanations.holders(self.table) if holder.id or holder.key]
        assert sorted((one.id, one.instance, one.running_s, one.is_overdue) for one in holders) == sorted(expected)

    def check_one_task(self) -> None:
        if not self.plain.tasks:
            return
        id = self.rng.choice(self.plain.tasks).id
        if (task := self.plain.find(id)) is None:
            with pytest.raises(palm.NoSuchTask):
                self.table.info(id)
        else:
            assert self.table.payload(id) == task.payload
            assert task.state != "done" or tuple(self.table.read(id).results) == task.results


def input_of(claim: Claim) -> tuple[bytes, ...]:
    return tuple(msgspec.msgpack.decode(claim.payload)) if claim.lane.is_split else (claim.payload,)


def check_claim(claim: Claim, task: Task) -> None:
    assert input_of(claim) == task.input
    assert (claim.failed_tries, claim.crashes) == (task.failed_tries, task.crashes)
    assert not claim.has_unknown_stages
    assert (claim.key, claim.limit, claim.enqueued_at) == (task.key, task.limit, task.enqueued_at)
    assert claim.start_by == (None if task.crashes else task.start_by)
    metadata = decode_metadata(claim.message_metadata(is_local=True))
    assert json.loads(metadata.progress or "null") == task.checkpoint
    assert (metadata.id, metadata.headers) == (task.id, task.headers)


def fields_of(info: palm.TaskInfo) -> dict:
    tries = [Try(one.at, one.instance, one.error and type(one.error), one.started_at) for one in info.tries]
    return {name: getattr(info, name) for name in info.__slots__} | {
        "error": info.error and type(info.error),
        "tries": tries,
    }


def expected_fields(task: Task) -> dict:
    same = ["id", "priority", "limit", "attempts", "error", "is_blocked"]
    same += ["enqueued_at", "start_by", "started_at", "finished_at"]
    has_succeeded = task.state == "done" and task.started_at
    last_try = [Try(task.finished_at, task.dispatcher, None, task.started_at)] if has_succeeded else []
    return {name: getattr(task, name) for name in same} | {
        "state": task.public_state,
        "route": " -> ".join(task.route),
        "due_at": task.due_at if task.state == "scheduled" and not task.is_blocked else None,
        "expires_at": task.kept_until if task.kept_until < inf else None,
        "tries": task.tries + last_try,
        "key": None if "@" in task.id else task.key,
        "name": "",
        "stage": None if task.state == "done" else task.route[task.stage],
        "key_rate": None,
        "ordered": task.is_ordered,
        "progress": task.progress and task.progress[1],
    }


LOG = BufferingHandler(10**6)


@pytest.fixture
def collected_log(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Collect the lines of `palm.tasks` in `LOG`, without their rate limit."""
    logger = logging.getLogger("palm.tasks")
    monkeypatch.setattr("palm.tasks.task_log.MAX_LINES", inf)
    logger.addHandler(LOG)
    yield
    logger.removeHandler(LOG)


def run_example(journal: NotifyingJournal, seed: int) -> None:
    LOG.flush()
    start_afresh(journal)
    rng = Random(seed)
    main, other = (Namespace(journal, name, rng) for name in "ab")
    journal.listeners = [main.on_notification, other.on_notification]
    steps = USUAL_STEPS + rng.sample(OPTIONAL_STEPS, 6)
    main.enqueue_after_unknown_task()
    for _ in range(28):
        namespace = other if rng.random() < 0.1 else main
        if namespace.plain.now < Clock.now:
            namespace.set_time(Clock.now)
            namespace.check()
        step = next(filter(namespace.is_useful, rng.sample(steps, len(steps))), "wait")
        getattr(namespace, step)()
        namespace.check()
    main.set_time(Clock.now)
    main.claim_the_rest()
    main.check()
    assert sorted(record.palm_task for record in LOG.buffer if "--namespace a " in record.getMessage()) == sorted(
        main.plain.failures
    )


@pytest.mark.reaches(
    "an id exists already",
    "an id is used again",
    "a waiting task absorbs an enqueue",
    "a task is kept for its dependent",
    "a task waits so as not to overtake",
    "a claim finds an expired task",
    "a client reads an expired task before a dispatcher does",
    "a replay resumes after an at-most-once stage",
    "a replay finds a late result",
    "an at-most-once stage finishes after its task",
    "a dispatcher repeats an outcome during its next claim",
    "a task is dead-lettered alone",
    "a task is dead-lettered beside others",
    "a suspect waits for another",
    "a schedule skips a firing",
    "a lane is moved",
    "a task runs after a failure",
    "a task is done without running",
    "a deleted parent decides a condition",
    "a condition waits for a function to return",
    "a replay is refused",
    "a task snoozes",
    "a snoozed task takes a turn",
    "a snoozed task waits behind others",
    "a task is parked",
    "a task frees its slot for a delay after its parents",
    "a parked task has to wait for a slot",
    "a later stage finds its checkpoint",
    "an input has changed",
)
@pytest.mark.usefixtures("own_clock", "collected_log")
def test_table_is_a_plain_list() -> None:
    with closing(PooledJournal(MemoryDatabase())) as journal:
        random_examples(40)(lambda seed: run_example(NotifyingJournal(journal), seed))()


@pytest.mark.usefixtures("own_clock", "collected_log")
@pytest.mark.long
def test_table_in_postgresql_is_a_plain_list(postgres_url: str) -> None:
    with closing(open_journal(postgres_url)) as journal:
        random_examples(1)(lambda seed: run_example(NotifyingJournal(journal), seed))()
