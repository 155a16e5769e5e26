"""The state machine of tasks, with Django's worker. `test_django.py` runs this file in a process of its own."""

from __future__ import annotations

import os
import sys
import time
from types import ModuleType

import django
import pytest
from django.conf import settings as django_settings
from hypothesis import strategies as st
from hypothesis.stateful import initialize, invariant, rule

import palm
from palm.sim.user_code.effects import current_process
from palm.sim.user_code.processes import children
from palm.testing import Simulation
from tests.support.rare_states import reach
from tests.tasks.fates import RATE, Fates, Wish, run_model
from tests.tasks.test_model import PICK, ROUND_TRIP_MS, SECONDS, Observed
from tests.tasks.workload import TIMEOUT_S

django_settings.configure(
    INSTALLED_APPS=["palm.django", *["django_tasks"] * (django.VERSION < (6,))],
    TASKS={"default": {"BACKEND": "palm.django.Backend", "OPTIONS": {"JOURNAL": "simulated"}}},
)
django.setup()

from palm.django import task  # noqa: E402  # it needs the settings
from palm.django.testing import start_workers  # noqa: E402  # as above

OPTIONS = {"plain": {}, "timed": {"timeout": TIMEOUT_S}, "once": {"at_most_once": True}, "limited": {"rate": RATE}}
BROKEN = ("missing", "crashing", "hanging")
IMPORT_S = {"slow": 3, "hanging": 90}

FUNCTION = st.sampled_from(["plain", *OPTIONS])
MODULE = st.sampled_from(["quick", "quick", "slow", *BROKEN])


def work(function: str, order: dict) -> dict:
    run, log = os.urandom(8).hex(), Observed.machine.on_log
    fields = {"task": order["name"], "stage": 0, "function": function, "is_own": True, "caller": "django"}
    log(time.time(), current_process(), {"event": "enter", "run": run, **fields})
    time.sleep(order["seconds"][0])
    if order["crashes"]:
        os._exit(1)
    log(time.time(), current_process(), {"event": "exit", "run": run, "has_finished": True})
    return order | {"done": [0]}


class TaskModule(ModuleType):
    """A module of tasks. Simulated processes share `sys.modules`, so each imports it when it first reads a task."""

    def __init__(self, kind: str) -> None:
        super().__init__(f"shop_{kind}")
        self.kind, self.tasks = kind, {}
        for function, options in OPTIONS.items():
            scope = {"__name__": self.__name__, "work": work}
            exec(f"def {function}(order): return work({function!r}, order)", scope)
            self.tasks[function] = task(scope[function], **options)

    def __getattr__(self, name: str):
        if name not in OPTIONS:
            raise AttributeError(name)
        Observed.machine.on_import(self.kind, current_process())
        return self.tasks[name]


for _kind in "quick", "slow", *BROKEN:
    sys.modules[f"shop_{_kind}"] = TaskModule(_kind)


class DjangoTasks(Fates):
    @initialize(
        seed=st.integers(0, 1_000),
        has_faults=st.booleans(),
        instances=st.sampled_from([1, 1, 2]),
        concurrency=st.sampled_from([1, 2, 3]),
        load_s=st.sampled_from([0.3, 4]),
        round_trip_ms=ROUND_TRIP_MS,
    )
    def start(
        self, seed: int, has_faults: bool, instances: int, concurrency: int, load_s: float, round_trip_ms: int
    ) -> None:
        Observed.machine, self.has_faults = self, has_faults
        self.imported: set[tuple[str, str]] = set()
        self.is_deployed = False
        self.exits.enter_context(pytest.MonkeyPatch.context()).setattr(children, "START_TIME_NS", int(load_s * 1e9))
        self.sim = self.exits.enter_context(Simulation(seed=seed))
        start_workers(self.sim, instances=instances, concurrency=concurrency)
        self.workers = [f"django[{index}]" for index in range(instances)]
        self.client = self.sim.client()
        self.enqueue_task("quick", "plain", 0)
        self.client.task("task 0").result()
        self.move_journal(round_trip_ms)

    def on_import(self, module: str, process) -> None:
        if (module, process.label) in self.imported:
            return
        time.sleep(IMPORT_S.get(module, 0))
        if module == "missing" and not self.is_deployed:
            raise ImportError("it is not deployed yet")
        if module == "crashing":
            reach("an import crashes")
            os._exit(1)
        self.imported.add((module, process.label))

    def send(self, name: str, wish: Wish, order: dict, **options: object) -> None:
        self.client.enqueue("django.run", {"task": wish.target, "args": [order]}, id=name, **options)

    def enqueue_task(self, module: str, function: str, seconds: float, crashes=False, key=None, after=(), **options):
        if function == "limited":
            module = "quick"  # so that all have one name
        wish = Wish(function, f"shop_{module}.{function}", seconds, crashes, module in BROKEN, options, self.now)
        self.add(wish, "django.run", key, tuple({self.recent(pick): None for pick in after}))

    @rule(
        tasks=st.lists(st.tuples(MODULE, FUNCTION, SECONDS), min_size=1, max_size=4),
        key=st.sampled_from([None, None, "k"]),
        after=st.lists(PICK, max_size=1),
        options=st.fixed_dictionaries(
            {}, optional={"priority": st.just(5), "delay": st.just(2), "expires": st.just(2)}
        ),
    )
    def enqueue_with_options(self, tasks, key, after, options) -> None:
        for module, function, seconds in tasks:
            self.enqueue_task(module, function, seconds, key=key, after=after, **options)

    @rule(tasks=st.lists(st.tuples(MODULE, FUNCTION, st.sampled_from([0, 0, 1])), min_size=2, max_size=5))
    def enqueue_several(self, tasks) -> None:
        for module, function, seconds in tasks:
            self.enqueue_task(module, function, seconds)

    @rule(function=FUNCTION, seconds=st.sampled_from([1, 4, 9]), count=st.sampled_from([1, 4, 8]))
    def enqueue_beside_crashes(self, function: str, seconds: float, count: int) -> None:
        self.enqueue_task("quick", function, seconds)
        for _ in range(count):
            self.enqueue_task("quick", "plain", 0.3, crashes=True)

    @rule()
    def enqueue_limited_and_deploy(self) -> None:
        for _ in range(2):
            self.enqueue_task("quick", "limited", 0)
        self.sim.run(1)
        self.deploy(0.5)

    def enqueue_quick(self, **options: object) -> None:
        self.enqueue_task("quick", "plain", 0, **options)

    @rule(function=st.sampled_from(["plain", "timed"]))
    def pause_name(self, function: str) -> None:
        self.toggle_pause(f"shop_quick.{function}")

    @rule(expires=st.sampled_from([3, 600]))
    def deploy_missing_module(self, expires: float) -> None:
        self.enqueue_task("missing", "plain", 0, expires=expires)
        self.sim.run(5)
        self.is_deployed = True
        self.deploy(6)

    @invariant()
    def dispatchers_import_nothing(self) -> None:
        assert all("child" in process for _, process in self.imported), "a dispatcher has imported a task"

    def check_fate(self, info: palm.TaskInfo, wish: Wish) -> None:
        super().check_fate(info, wish)
        if isinstance(info.error, palm.HandlerFailed) and info.error.kind != "TimeoutError":
            assert info.finished_at > wish.at + 600, f"did not wait for its deploy: {info}"
        if isinstance(info.error, palm.FateUnknown) and not wish.crashes:
            # Limit in docs/tasks.md: "An interrupted `at_most_once` stage fails with `FateUnknown` instead of running
            # again."
            assert self.history._was_disturbed(None, wish.at, info.finished_at), f"failed for another's crash: {info}"

    def heal_and_check(self) -> None:
        self.sim.run(max([0, *(fault.end + 1 - self.now for fault in self.history.faults if fault.kind != "drain")]))
        for _ in range(3):  # with the pauses and the missing module as they are
            self.watch(30)
        self.is_deployed = True
        super().heal_and_check()


@pytest.mark.reaches(
    "an import crashes", "a task is dead-lettered", "a rate spans two processes", "a task waits without a dispatcher"
)
def test_django_worker_keeps_the_invariants() -> None:
    run_model(DjangoTasks, examples_in_ci=9)
