"""The faults that a model's sweep takes from the shared planner, and the exceptions that they excuse."""

from __future__ import annotations

import os
import queue
import re
import threading
import uuid
from contextlib import suppress
from functools import partial
from pathlib import Path
from urllib.request import Request, urlopen

import pytest
import redis
from hypothesis import strategies as st

import palm
from palm.search.faults import PLANNED_FAULTS
from palm.sim.places import following_places
from palm.testing import ModelMachine
from palm.testing.machine.search.steps import as_code
from tests.support.examples import sampled
from tests.support.tools import require
from tests.testing.machine.test_races import variant
from tests.testing.machine.test_search import faults_in, search, sweep_after

NOTHING = st.just({})


@pytest.fixture(autouse=True)
def places():
    with following_places():
        yield


def runs_of(sweep):
    """Return a list to which the sweep adds the steps of each run."""
    runs = []
    sweep._replay = partial(lambda real, steps: runs.append(steps) or real(steps), sweep._replay)
    return runs


# -- refusals and lost replies ----------------------------------------------------------------------------------------


class Till(palm.RegisteredServer):
    """Charges in the function itself, in a task, or in a thread, and tries twice."""

    where, has_stable_key = "function", False

    def on_start(self):
        self.orders = queue.Queue()
        threading.Thread(target=self._work, daemon=True).start()

    @palm.rpc
    def pay(self) -> None:
        if self.where == "function":
            self.charge(self.message.id)
        elif self.where == "thread":
            self.orders.put(self.message.id)
        else:
            self.enqueue("till.charge", self.message.id, id=self.message.id, delay=15 * (self.where == "late task"))

    def charge(self, order: str) -> None:
        for _ in range(2):
            key = order if self.has_stable_key else uuid.uuid4().hex
            with suppress(OSError):
                urlopen(Request("http://bank/charges", order.encode(), {"Idempotency-Key": key}), timeout=5).close()
                return

    def _work(self):
        while True:
            self.charge(self.orders.get())


class Payments:
    count = 0

    def pay(self):
        self.count += 1


class TillUnderFaults(ModelMachine):
    server, model, calls = Till, Payments, {"pay": NOTHING}
    faults = ["refuse", "lose-reply"]

    def palm_setup(self, sim):
        self.charges = {}
        sim.http("http://bank", self.bank)

    def bank(self, environ, start_response):
        self.charges[environ["HTTP_IDEMPOTENCY_KEY"]] = environ["wsgi.input"].read()
        start_response("200 OK", [])
        return []

    def judge(self, sent, results):
        self.sim.run(25)
        assert len(self.charges) == len(set(self.charges.values())), "charged twice"


def till(attributes, **options):
    return variant(TillUnderFaults, server=type("Till", (Till,), attributes), **options)


@pytest.mark.parametrize("where", ["function", "task", "late task", "thread"])
def test_lost_reply_shows_a_retry_with_a_new_key_wherever_it_is_made(where):
    machine = till({"where": where})
    failure = sweep_after(machine, [], {"pay": {}}).run()
    assert faults_in(failure.steps) == ["lose-reply"]
    with pytest.raises(AssertionError, match="charged twice"):
        exec("\n".join(as_code(machine, failure.steps)), {machine.__name__: machine})


@pytest.mark.parametrize("where", sampled(["function", "task", "late task", "thread"], in_ci=["task"]))
def test_request_gets_each_planned_fault_by_default_and_a_stable_key_passes(where):
    faults = set()

    def judge(self, sent, results):
        TillUnderFaults.judge(self, sent, results)
        faults.update(fault.kind for fault in self._palm_injector.injected if fault.step.kind == "http")

    machine = till({"where": where, "has_stable_key": True}, faults=ModelMachine.faults, judge=judge)
    sweep = sweep_after(machine, [], {"pay": {}})
    assert sweep.run() is None and sweep.tried == sweep.planned
    assert faults == {*PLANNED_FAULTS, "pause"}


def test_commit_that_a_thread_makes_for_aenqueue_gets_its_faults():
    require("postgres")

    class Till(palm.RegisteredServer):
        @palm.rpc
        async def pay(self) -> None:
            await self.aenqueue("till.charge", "order")

        def charge(self, order: str) -> None:
            pass

    class Machine(ModelMachine):
        server, model, calls, faults = Till, Payments, {"pay": NOTHING}, ["kill", "refuse"]

        def palm_setup(self, sim):
            os.environ["PALM_JOURNAL"] = sim.postgres()

    sweep = sweep_after(Machine, [], {"pay": {}})
    assert sweep.run() is None and sweep.tried == sweep.planned >= 2


def test_list_of_faults_narrows_the_sweep():
    sweep = sweep_after(till({}, faults=["refuse"]), [], {"pay": {}})
    runs = runs_of(sweep)
    assert sweep.run() is None and {fault for steps in runs for fault in faults_in(steps)} == {"refuse"}


def test_examples_get_lost_replies_if_there_is_no_other_fault():
    with pytest.raises(AssertionError, match="charged twice"):
        search(till({}, faults=["lose-reply"], palm_sweep=False), phases=["generate"], derandomize=True)


class Flag:
    is_set = False

    def set(self):
        self.is_set = True

    def get(self):
        return self.is_set


FLAG_CALLS, FLAG_CLOSING = {"set": NOTHING, "get": NOTHING}, {"set": {}, "get": {}}


def test_refused_read_is_tried_in_a_state_that_a_default_misreports():
    import redis

    class Flags(palm.RegisteredServer):
        @palm.rpc
        def set(self) -> None:
            redis.Redis("cache").set("flag", 1)

        @palm.rpc
        def get(self) -> bool:
            with suppress(redis.ConnectionError):
                return bool(redis.Redis("cache", retry=None).get("flag"))
            return False

    class Machine(ModelMachine):
        server, model, calls, faults = Flags, Flag, FLAG_CALLS, ["refuse"]

        def palm_setup(self, sim):
            sim.redis("redis://cache")

    failure = sweep_after(Machine, [("get", {}), ("set", {})], FLAG_CLOSING).run()
    assert str(failure.error).startswith("get() gave False")


def test_call_to_another_server_gets_a_lost_reply():
    class Counter(palm.RegisteredServer):
        @palm.rpc
        def add(self) -> int:
            return self.store.increment("count")

    class Front(palm.RegisteredServer):
        @palm.rpc
        def pay(self) -> int:
            with suppress(palm.errors.WaitTimeout, palm.errors.DeadlineExpired):
                return self.call("counter.add", {}, returns=int, timeout=5)
            return self.call("counter.add", {}, returns=int)

    class Count(Payments):
        def pay(self):
            super().pay()
            return self.count

    class Machine(ModelMachine):
        server, model, calls, faults = Front, Count, {"pay": NOTHING}, ["lose-reply"]

        def palm_setup(self, sim):
            sim.serve(Counter)

    report = str(sweep_after(Machine, [], {"pay": {}}).run().error)
    assert "which no order of the calls explains" in report and "was executed, but its reply was lost" in report


# -- exceptions after a short delay -----------------------------------------------------------------------------------


class Cache(palm.RegisteredServer):
    """Eviction changes no answer, so the model sees no conflict."""

    racy = "get"

    @palm.rpc
    def get(self) -> str:
        with suppress(*[FileNotFoundError] * (self.racy != "get")):
            if os.path.exists("entry"):
                return Path("entry").read_text()
        Path(name := uuid.uuid4().hex).write_text("page")
        os.replace(name, "entry")
        return "page"

    @palm.rpc
    def evict(self) -> None:
        with suppress(*[FileNotFoundError] * (self.racy != "evict")):
            if os.path.exists("entry"):
                os.remove("entry")


class Pages:
    def get(self):
        return "page"

    def evict(self):
        pass


class CacheUnderDelays(ModelMachine):
    server, model, calls, faults = Cache, Pages, {"get": NOTHING, "evict": NOTHING}, ["delay"]

    def palm_setup(self, sim):
        """Each example gets an empty directory."""


def sweep_of_cache(racy, **attributes):
    machine = variant(CacheUnderDelays, server=type("Cache", (Cache,), {"racy": racy}), **attributes)
    return sweep_after(machine, [("get", {}), ("get", {}), ("evict", {})], {"get": {}, "evict": {}})


@pytest.mark.parametrize("racy", ["get", "evict"])
def test_file_that_vanishes_after_its_check_fails_the_example(racy):
    error = str(sweep_of_cache(racy).run().error)
    assert error.startswith(f"{racy}() failed after only a short delay") and "FileNotFoundError" in error


@pytest.mark.parametrize(("racy", "may_raise"), [(None, ()), ("get", {OSError})])
def test_vanished_file_passes_if_it_is_handled_or_allowed(racy, may_raise):
    assert sweep_of_cache(racy, may_raise=may_raise).run() is None


@pytest.mark.parametrize("earlier", [("delay", 4, 0), ("kill", 0, 0), "cut"])
def test_any_other_fault_leaves_the_outcome_of_an_exception_unknown(earlier):
    rule, begin = (steps := sweep_of_cache("get").run().steps)[0]
    state = CacheUnderDelays()
    state.begin(seed=0, calls=[(0, "evict", {}, None if earlier == "cut" else earlier)], closing=begin["closing"])
    if earlier == "cut":
        state.cut(index=0, link="{} <-> registry")
        state.heal()
    state.advance(20)
    for rule, arguments in [("make_calls", {"calls": begin["calls"]}), *steps[1:]]:
        getattr(state, rule)(**arguments)
    state.teardown()
    assert any(not call.has_answer for call in state.palm_history)


def test_timeout_after_a_short_delay_is_excused():
    class Impatient(Till):
        def charge(self, order: str) -> None:
            urlopen(Request("http://bank/charges", order.encode(), {"Idempotency-Key": order}), timeout=1).close()

    sweep = sweep_after(variant(TillUnderFaults, server=Impatient, faults=["delay"]), [], {"pay": {}})
    runs = runs_of(sweep)
    assert sweep.run() is None and "('delay', 2.5," in repr(runs)


# -- the order, and faults that miss ----------------------------------------------------------------------------------


class Marks(palm.RegisteredServer):
    @palm.rpc
    def set(self) -> None:
        self.store.put("first", b"")
        self.store.put("second", b"")
        self.store.put("flag", b"")

    @palm.rpc
    def get(self) -> bool:
        self.store.put("asked", b"")
        return self.store.get("flag") is not None


class MarksUnderFaults(ModelMachine):
    server, model, calls = Marks, Flag, FLAG_CALLS


def test_each_line_gets_a_kill_before_any_gets_another_fault():
    sweep = sweep_after(MarksUnderFaults, [], FLAG_CLOSING, max_examples=3)
    runs = runs_of(sweep)
    assert sweep.run() is None
    faults = [fault for steps in runs[:9] for fault in faults_in(steps)]
    assert faults[:4] == ["kill"] * 4 and len(faults) > 4
    assert re.search(r"at 4 places; its limit of 9 runs, .* left out \d+ faults", sweep.summary())


def test_fault_that_has_missed_its_step_is_tried_again():
    is_warm = []

    class Warming(Marks):
        def set(self) -> None:
            if not is_warm:
                self.store.get("configuration")
            super().set()

    def judge(self, sent, results):
        is_warm.extend(runs)

    runs = []
    sweep = sweep_after(variant(MarksUnderFaults, server=Warming, faults=["kill"], judge=judge), [], FLAG_CLOSING)
    runs = runs_of(sweep)
    assert sweep.run() is None
    assert sweep.tried == sweep.planned and "at 4 places" in sweep.summary()


# -- outages and limits -----------------------------------------------------------------------------------------------


def redis_machine(server_class, model_class, **attributes):
    def palm_setup(self, sim):
        sim.redis("redis://cache")

    members = {"server": server_class, "model": model_class, "calls": {"take": NOTHING}, "palm_setup": palm_setup}
    return type("Machine", (ModelMachine,), members | {"palm_at_most_once": True, "__module__": __name__} | attributes)


@pytest.mark.parametrize(
    ("status", "is_listed", "is_accepted"), [(424, False, True), (409, False, False), (409, True, True)]
)
@pytest.mark.parametrize("fault", ["refuse", "delay"])
def test_application_error_is_no_answer_if_it_reports_an_outage(fault, status, is_listed, is_accepted):
    class Outage(palm.ApplicationError):
        pass

    Outage.status = status

    class Prices(palm.RegisteredServer):
        @palm.rpc
        def take(self) -> int:
            try:
                return redis.Redis("cache", retry=None, socket_timeout=1).exists("price")
            except redis.RedisError as error:
                raise Outage("try again") from error

    class Free:
        def take(self):
            return 0

    machine = redis_machine(Prices, Free, faults=[fault], may_raise={Outage} if is_listed else ())
    assert (sweep_after(machine, [("take", {})], {"take": {}}).run() is None) == is_accepted


def test_limit_that_a_repeated_request_has_used_up_is_not_an_outage():
    class Limited(palm.ApplicationError):
        status = 429

    class Quota(palm.RegisteredServer):
        @palm.rpc
        def take(self) -> None:
            if redis.Redis("cache").incr("used") > 1:  # the client repeats this after a lost reply
                raise Limited

    class Once:
        is_used = False

        def take(self):
            if self.is_used:
                raise Limited
            self.is_used = True

    failure = sweep_after(redis_machine(Quota, Once, faults=["lose-reply"]), [("take", {})], {"take": {}}).run()
    assert "Limited" in str(failure.error)


def test_first_round_of_a_loop_is_delayed_although_its_reply_is_zero():
    class Seats(palm.RegisteredServer):
        @palm.rpc
        def take(self) -> bool:
            cache = redis.Redis("cache")
            cache.hsetnx("show", "left", 1)
            if int(cache.hget("show", "left")) <= 0:
                return False
            for field, change in ("left", -1), ("sold", 1):
                cache.hincrby("show", field, change)
            return True

    class OneSeat:
        is_free = True

        def take(self):
            was_free, self.is_free = self.is_free, False
            return was_free

    failure = sweep_after(redis_machine(Seats, OneSeat, faults=["delay"]), [("take", {})], {"take": {}}).run()
    assert str(failure.error).startswith("take() gave True")
