"""A `ModelMachine` with `palm_durations`: the values of `now`, the waits, and the sweep around expiries."""

from __future__ import annotations

import asyncio
import re
import threading
import time
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

import pytest
from hypothesis import Phase, assume, given, settings
from hypothesis import strategies as st
from hypothesis.database import InMemoryExampleDatabase
from hypothesis.stateful import rule

import palm
from palm.errors import BadRequest, HarnessError
from palm.testing import ModelMachine, notes
from palm.testing.machine.definition import Definition
from palm.testing.machine.search import driver
from palm.testing.machine.search.own_steps import rules_of
from tests.support.examples import sampled
from tests.testing.machine import timed_servers as servers
from tests.testing.machine.test_model_machine import KvUnderFaults, generate, machine_with, run
from tests.testing.machine.test_search import captured as captured
from tests.testing.machine.test_search import code_of, failure_of, search, sweep_after


def variant(machine, **attributes):
    return type("Machine", (machine,), {"__module__": __name__, **attributes})


def call(name, payload=None, fault=None, client=0):
    return client, name, payload or {}, fault


def wait(seconds):
    return lambda state: state.palm_wait(seconds)


def calls(*planned):
    return lambda state: state.make_calls(planned)


class Flag(servers.OnRedis):
    """A key on Redis that lasts for `ttl_s`."""

    ttl_s = 30

    @palm.rpc
    def set(self) -> None:
        self.redis.set("flag", "", px=round(self.ttl_s * 1000))

    @palm.rpc
    def is_set(self) -> bool:
        return bool(self.redis.exists("flag"))


class Until:
    until = 0

    def set(self, now):
        self.until = now + 30

    def is_set(self, now):
        return now < self.until


class FlagMachine(ModelMachine):
    server, model = Flag, Until
    calls = {"set": servers.NOTHING, "is_set": servers.NOTHING}
    palm_durations, palm_at_most_once = [30], True

    def palm_setup(self, sim):
        sim.redis("redis://cache")


FLAG_CLOSING = {"set": {}, "is_set": {}}


def run_flag(first, *steps, ttl_s=30, **attributes):
    machine = variant(FlagMachine, server=type("Flag", (Flag,), {"ttl_s": ttl_s}), **attributes)
    return run(machine, first, *steps, closing=FLAG_CLOSING)


# -- the values of `now` ----------------------------------------------------------------------------------------------

A_FAULT = st.tuples(st.sampled_from(["delay", "pause", "kill", "cut"]), st.sampled_from([4, 8, 35]), st.integers(0, 3))
A_FAULT |= st.tuples(st.just("cut-service"), st.sampled_from([8, 35]), st.integers(0, 3), st.just(0))


@settings(max_examples=25, deadline=None)
@given(fault=A_FAULT, waits=st.lists(st.floats(0, 40), min_size=1, max_size=3))
def test_correct_ttl_passes_whenever_the_request_arrives_and_is_read(fault, waits):
    reads = [step for seconds in waits for step in (wait(seconds), calls(call("is_set")))]
    state = run_flag([call("set", fault=fault)], *reads)
    assert state._palm_passed.undecided is None


@pytest.mark.parametrize(
    ("ttl_s", "read_after_s", "tolerance_s", "passes"),
    [(30.9, 30.7, 1, True), (29.1, 29.3, 1, True), (31.5, 31.3, 1, False), (28.5, 28.7, 1, False), (34, 33, 5, True)],
)
def test_tolerance_excuses_a_late_or_early_expiry(ttl_s, read_after_s, tolerance_s, passes):
    steps = [call("set")], wait(read_after_s), calls(call("is_set"))
    if passes:
        state = run_flag(*steps, ttl_s=ttl_s, palm_tolerance_s=tolerance_s)
        assert state.palm_history[1].answer is (ttl_s > 30)
    else:
        with pytest.raises(AssertionError, match="An expiry up to 15 s early or late would explain the history"):
            run_flag(*steps, ttl_s=ttl_s, palm_tolerance_s=tolerance_s)


@pytest.mark.parametrize(("tolerance_s", "is_named"), [(1, False), (30, True)])
def test_summary_names_a_tolerance_that_excuses_any_early_expiry(tolerance_s, is_named):
    notes.take_notes()
    run_flag([call("set")], palm_tolerance_s=tolerance_s)
    assert ("excuses an immediate expiry" in "".join(notes.take_notes())) is is_named


def test_report_suggests_a_larger_tolerance_for_a_late_task():
    early = type("Early", (servers.Plan,), {"duration_s": servers.TRIAL_S - 20})
    machine = variant(servers.TaskMachine, model=early, palm_tolerance_s=1)
    with pytest.raises(AssertionError, match="Raise `palm_tolerance_s` only if a task"):
        run(machine, [call("begin")], wait(servers.TRIAL_S - 10), calls(call("pay")), closing=PLAN_CLOSING)


def test_clock_may_be_read_in_the_middle_of_a_long_wait():
    class Slow(Flag):
        @palm.rpc
        def set(self) -> None:
            time.sleep(5)
            until = time.time() + 30
            time.sleep(5)
            self.redis.set("flag", "", pxat=round(until * 1000))

    reads = wait(23), calls(call("is_set")), wait(4), calls(call("is_set"))
    state = run(variant(FlagMachine, server=Slow), [call("set")], *reads, closing=FLAG_CLOSING)
    assert [one.answer for one in state.palm_history[1:3]] == [True, False]


@pytest.mark.parametrize("server_name", ["stamps", "front"])
def test_model_can_judge_a_time_that_was_read_between_two_slow_parts(server_name):
    class Stamps:
        @palm.rpc
        def stamp(self) -> float:
            time.sleep(2)
            stamp = time.time()
            time.sleep(2)
            return stamp

    class Front(palm.RegisteredServer):
        @palm.rpc
        def stamp(self) -> float:
            return self.call("stamps.stamp", {}, returns=float)

    class Now:
        def stamp(self, result, now):
            assert abs(result - now) < 1

    class Machine(ModelMachine):
        server, model = Front if server_name == "front" else Stamps, Now
        calls, palm_durations = {"stamp": servers.NOTHING}, [30]

        def palm_setup(self, sim):
            if server_name == "front":
                sim.serve(Stamps)

    assert run(Machine, [call("stamp")], closing={"stamp": {}})._palm_passed.undecided is None


TIMES = {
    "float": lambda now, seconds: now + seconds,
    "int": lambda now, seconds: int(now) + seconds,
    "datetime": lambda now, seconds: datetime.fromtimestamp(now, UTC) + timedelta(seconds=seconds),
}


@pytest.mark.parametrize("is_silent", [False, True])
@pytest.mark.parametrize("time_after", TIMES.values(), ids=TIMES)
def test_each_renewal_has_the_whole_tolerance_and_no_more(time_after, is_silent):
    class Renews(Flag):
        ttl_s = 1000

        @palm.rpc
        def renew(self) -> int | None:
            count = self.redis.incr("renewals")
            return None if is_silent else count

    class Sliding:
        until, renewals = None, 0

        def set(self, now):
            self.until = time_after(now, 30)

        def is_set(self, now):
            return self.until is not None and time_after(now, 0) < self.until

        def renew(self, now):
            if not self.is_set(now):
                return None
            self.set(now)
            self.renewals += 1
            return None if is_silent else self.renewals

    def read_after_renewals(last_wait_s):
        strategies = dict.fromkeys(["set", "is_set", "renew"], servers.NOTHING)
        machine = variant(FlagMachine, server=Renews, model=Sliding, calls=strategies, palm_tolerance_s=10)
        renewals = [wait(38), calls(call("renew"))] * 4
        return run(machine, [call("set")], *renewals, wait(last_wait_s), calls(call("is_set")), closing={})

    assert read_after_renewals(38)._palm_passed.undecided is None
    with pytest.raises(AssertionError, match=r"is_set\(\) gave True"):
        read_after_renewals(42)


def test_early_expiries_do_not_add_up_either():
    class Cooldown(Flag):
        @palm.rpc
        def set(self) -> bool:
            return bool(self.redis.set("flag", "", nx=True, ex=22))

    class Once(Until):
        def set(self, now):
            if is_free := not self.is_set(now):
                super().set(now)
            return is_free

    machine = variant(FlagMachine, server=Cooldown, model=Once, palm_tolerance_s=10)
    state = run(machine, [call("set")], *[wait(22.5), calls(call("set"))] * 4, closing={})
    assert [one.answer for one in state.palm_history] == [True] * 5 and state._palm_passed.undecided is None


def test_lost_call_cannot_explain_a_key_that_never_expires():
    class TwoSteps(Flag):
        @palm.rpc
        def set(self) -> None:
            if self.redis.setnx("flag", ""):
                self.redis.expire("flag", 30)

    class UntilFirst(Until):
        def set(self, now):
            if not self.is_set(now):
                super().set(now)

    machine = variant(FlagMachine, server=TwoSteps, model=UntilFirst)
    run(machine, [call("set")], closing=FLAG_CLOSING)
    with pytest.raises(AssertionError, match=r"is_set\(\) gave True"):
        run(machine, [call("set", fault=("kill", 0, 2))], closing=FLAG_CLOSING)


@pytest.mark.parametrize("fault", [None, ("pause", 2, 0), ("delay", 4, 1)])
def test_model_can_predict_a_time_exactly(fault):
    class Stamps(servers.OnRedis):
        @palm.rpc
        def set(self) -> None:
            self.redis.ping()
            self.redis.set("until", time.time() + 30)

        @palm.rpc
        def until(self) -> float:
            return float(self.redis.get("until") or 0)

    class Stamp:
        value = 0

        def set(self, now):
            self.value = now + 30

        def until(self):
            return self.value

    machine = variant(FlagMachine, server=Stamps, model=Stamp, calls=dict.fromkeys(["set", "until"], servers.NOTHING))
    state = run(machine, [call("set", fault=fault), call("until")], closing={"set": {}, "until": {}})
    assert state.palm_history[1].answer > 1e9 and state._palm_passed.undecided is None


def test_now_can_go_back_between_calls():
    """The first hit reads its clock in one window, and counts after two hits in the next."""
    steps = wait(38), calls(call("hit", "a", ("delay", 4, 1))), lambda state: state.advance(2)
    state = run(servers.WindowMachine, [], *steps, calls(*[call("hit", "a", client=1)] * 2), closing={"hit": "b"})
    assert [one.answer for one in state.palm_history[:3]] == [True] * 3


def test_history_that_is_too_large_to_refute_is_undecided():
    class Lenient:
        def hit(self, user: str) -> bool:
            self.hits = getattr(self, "hits", 0) + 1
            return self.hits != 15

    class Log:
        def __init__(self):
            self.times = []

        def hit(self, user, now):
            self.times.append(now)
            return True

    machine = variant(servers.WindowMachine, server=Lenient, model=Log)
    with pytest.raises(HarnessError, match="too large to decide"):
        run(machine, [call("hit", "a")] * 15, closing={"hit": "a"})


# -- the definition ---------------------------------------------------------------------------------------------------


def test_without_durations_now_can_be_a_field_of_the_payload():
    class Echo:
        @palm.rpc
        def echo(self, now: int = 7) -> int:
            return now

    class Model:
        def echo(self, now=7):
            return now

    untimed = variant(FlagMachine, server=Echo, model=Model, calls={"echo": st.just({"now": 3})}, palm_durations=())
    assert "2 examples" in search(untimed, max_examples=2)
    assert list(rules_of(untimed)) == list(rules_of(KvUnderFaults))
    with pytest.raises(BadRequest, match=r"Model.echo takes `now`(?s:.*)saw no expiry(?s:.*)durations = \[\.\.\.\]"):
        search(variant(untimed, calls={"echo": servers.NOTHING}), max_examples=2)
    with pytest.raises(BadRequest, match=r"calls\['echo'\] generated a payload with the field `now`. That conflicts"):
        run(variant(untimed, palm_durations=[30]), [], closing={"echo": {"now": 3}})


@pytest.mark.parametrize(
    ("machine", "durations"),
    [(FlagMachine, 30), (servers.BucketMachine, "..."), (servers.CodeMachine, 300), (servers.TaskMachine, 2_592_000)],
)
@pytest.mark.parametrize("own", [{}, {"idle": rule()(lambda self: None)}])
def test_model_that_takes_now_without_durations_is_refused_with_the_line_to_add(machine, durations, own):
    with pytest.raises(BadRequest, match="takes `now`") as raised:
        search(variant(machine, palm_durations=(), **own), max_examples=2, phases=[Phase.generate])
    assert str(raised.value).endswith(f"Machine:\n\n    palm_durations = [{durations}]")


class ShortFlag(Flag):
    ttl_s = 5


class InAScript(Flag):
    @palm.rpc
    def set(self) -> None:
        self.redis.eval("redis.call('incr', 'flag') redis.call('expireat', 'flag', ARGV[1])", 0, int(time.time()) + 12)


class InTheStore(palm.RegisteredServer):
    @palm.rpc
    def set(self) -> None:
        self.store.put("flag", b"", ttl=5)

    @palm.rpc
    def is_set(self) -> bool:
        return self.store.get("flag") is not None


class WithATask(InTheStore):
    def set(self) -> None:
        self.store.put("flag", b"")
        self.enqueue(type(self).clear, {}, delay=5)

    @palm.rpc
    def clear(self) -> None:
        self.store.delete("flag")


class Forever:
    value = False

    def set(self):
        self.value = True

    def is_set(self):
        return self.value


@pytest.mark.parametrize(
    ("server", "event", "seconds"),
    [
        (ShortFlag, "the Redis key 'flag' expired", 5),
        (InAScript, "the Redis key 'flag' expired", 12),
        (InTheStore, "the store's key 'flag' expired", 5),
        (WithATask, "the delayed task with_a_task.clear ran", 5),
    ],
)
def test_report_of_a_model_without_a_clock_begins_with_the_expiry(server, event, seconds):
    machine = variant(FlagMachine, server=server, model=Forever, palm_durations=())
    message = (
        rf"^The model has no clock, but {event} after {seconds} s.*\n.*durations = \[{seconds}\].*\nis_set\(\) gave"
    )
    with pytest.raises(AssertionError, match=message):
        run(machine, [call("set")], lambda state: state.advance(20), closing=FLAG_CLOSING)


def test_report_omits_an_expiry_that_was_not_reached():
    class Deletes(ShortFlag):
        @palm.rpc
        def set(self) -> None:
            super().set()
            self.redis.delete("flag")

    machine = variant(FlagMachine, server=Deletes, model=Forever, palm_durations=())
    with pytest.raises(AssertionError, match=r"^is_set\(\) gave"):
        run(machine, [call("set")], lambda state: state.advance(20), closing=FLAG_CLOSING)


def test_field_now_of_a_dataclass_is_a_conflict_too():
    @dataclass
    class Hit:
        now: int

    with pytest.raises(BadRequest, match="generated a payload with the field `now`"):
        run(servers.WindowMachine, [], closing={"hit": Hit(3)})


def test_error_of_a_model_says_that_now_can_go_back():
    class Fails(Until):
        def is_set(self, now):
            raise ValueError(now)

    with pytest.raises(BadRequest, match=r"the model has a bug.*`now` can go back"):
        run_flag([], model=Fails)


class PayloadInNow:
    def hit(self, now): ...


@pytest.mark.parametrize(
    ("attributes", "message"),
    [
        ({"palm_durations": 30}, "must be a list"),
        ({"palm_durations": timedelta(days=1)}, "must be a list"),
        ({"palm_durations": ["30s"]}, "has '30s', but needs positive seconds"),
        ({"palm_durations": [0]}, "has 0, but needs positive seconds"),
        ({"palm_durations": [10**12]}, "the limit is 3,660 days"),
        ({"palm_tolerance_s": -1}, "palm_tolerance_s has -1"),
        ({"faults": ["kill", "jump-clock"]}, "A model has one `now`"),
        ({"model": PayloadInNow}, "gets its payload in the parameter `now`"),
    ],
)
def test_mistake_is_named(attributes, message):
    with pytest.raises(BadRequest, match=message):
        search(variant(servers.WindowMachine, **attributes))


def test_pasted_wait_needs_durations():
    with pytest.raises(BadRequest, match="has no palm_durations"):
        run(machine_with(), [], wait(5))


# -- waits ------------------------------------------------------------------------------------------------------------

PLAN_CLOSING = {"begin": {}, "pay": {}}


def test_thirty_days_cost_few_more_events_than_a_minute():
    def events(duration_s):
        state = run(machine_with(palm_durations=[duration_s]), [])
        assert state._palm_passed.history[-1].called_ns > duration_s * 1e9
        return state.client.process.sim.cluster.world.kernel.events

    assert events(30 * 86_400) < 1.2 * events(60)


class Polls(servers.Plans):
    def on_start(self):
        threading.Thread(target=self._poll, daemon=True).start()

    def _poll(self):
        while True:
            time.sleep(0.01)


class PollsInATask(servers.Plans):
    async def on_start(self):
        self.poller = asyncio.create_task(self._poll())

    async def _poll(self):
        while True:
            await asyncio.sleep(0.01)


@pytest.mark.parametrize("server", [Polls, PollsInATask])
def test_busy_thread_is_named_without_shrinking(server, monkeypatch):
    monkeypatch.setattr(driver, "shrink", pytest.fail)
    line = server._poll.__code__.co_firstlineno + 2
    with pytest.raises(
        BadRequest, match=rf"waits at test_clock.py:{line} woke more than 1,000 times.*shorter duration"
    ):
        search(variant(servers.TaskMachine, server=server), max_examples=2)
    run(variant(servers.TaskMachine, server=server, palm_durations=[5], palm_tolerance_s=1), [], closing=PLAN_CLOSING)


def test_busy_schedule_is_named(monkeypatch):
    monkeypatch.setattr("palm.testing.machine.waits.MAX_WAKE_UPS", 5)

    def palm_setup(self, sim):
        sim.client().every("0 * * * *", "nightly_plans.sweep", {}, name="sweep")

    with pytest.raises(BadRequest, match=r"nightly_plans\.sweep woke more than 5 times"):
        run(variant(servers.ScheduleMachine, palm_setup=palm_setup), [], closing=PLAN_CLOSING)


def test_function_that_never_ends_is_named(monkeypatch):
    monkeypatch.setattr("palm.testing.machine.waits.MAX_BUSY_S", 60)

    class Sleeps(servers.Plans):
        def begin(self) -> None:
            self.enqueue(type(self).end, {"trial": ""}, id="only")

        def end(self, trial: str) -> None:
            time.sleep(servers.TRIAL_S)

    machine = variant(servers.TaskMachine, server=Sleeps, calls={"begin": servers.NOTHING}, repeats=())
    with pytest.raises(BadRequest, match=r"sleeps\.end, which is still running on sleeps\[\d\], kept the cluster busy"):
        run(machine, [], closing={"begin": {}})


@pytest.mark.parametrize("fault", ["crash", "freeze", "cut"])
def test_task_is_on_time_after_a_fault_before_the_wait(fault):
    arguments = {"crash": {}, "freeze": {"seconds": 20}, "cut": {"link": "{} <-> registry"}}[fault]
    faults = [lambda state, index=index: getattr(state, fault)(index, **arguments) for index in (0, 1)]
    machine = variant(servers.TaskMachine, palm_tolerance_s=1)
    state = run(machine, [call("begin")], *faults, wait(servers.TRIAL_S + 3), closing=PLAN_CLOSING)
    [end] = [one for one in state._palm_passed.timeline.executions if one.function == "plans.end"][:1]
    assert end.began_ns / 1e9 == pytest.approx(servers.TRIAL_S, abs=1)


# -- the search -------------------------------------------------------------------------------------------------------

FIRST_CALLS = {
    servers.SqlMachine: ([("acquire", {"owner": "ann"})], {"acquire": {"owner": "ann"}, "holder": {}}),
    servers.CodeMachine: ([("send", {"code": "1"})], {"send": {"code": "1"}, "verify": {"code": "1"}}),
    servers.TaskMachine: ([("begin", {})], PLAN_CLOSING),
    servers.ScheduleMachine: ([("begin", {})], PLAN_CLOSING),
    servers.BucketMachine: ([("hit", "a")] * 3, {"hit": "b"}),
}


@pytest.mark.parametrize("machine", sampled(FIRST_CALLS, [servers.CodeMachine, servers.BucketMachine]))
def test_sweep_finds_a_bug_at_an_expiry(machine):
    first, closing = FIRST_CALLS[machine]
    buggy = variant(machine, server=servers.BUGS[machine], faults=["delay"])
    failure = sweep_after(buggy, first, closing, max_examples=30).run()
    assert "which no order of the calls explains" in str(failure.error)
    assert "palm_wait" in dict(failure.steps)


def expiry_failure(machine, first, closing):
    """Return the failure of the runs around expiries, which follow a sweep with few other faults."""
    failure = sweep_after(variant(machine, faults=["delay"]), first, closing).run()
    assert "which no order of the calls explains" in str(failure.error)
    return failure


def test_sweep_finds_a_log_that_is_never_trimmed():
    class NeverTrims(servers.OnRedis):
        SCRIPT = """
            if redis.call('llen', KEYS[1]) >= 5 then return 0 end
            redis.call('rpush', KEYS[1], ARGV[1])
            return redis.call('expire', KEYS[1], 60)
        """

        def hit(self, user: str) -> bool:
            return bool(self.redis.eval(self.SCRIPT, 1, user, time.time()))

    class FiveInAnyMinute:
        hits = ()

        def hit(self, user, now):
            recent = [at for at in self.hits if at > now - 60]
            self.hits = [*recent, now][:5]
            return len(recent) < 5

    machine = variant(servers.WindowMachine, server=NeverTrims, model=FiveInAnyMinute, calls={"hit": st.just("a")})
    assert "gave False" in str(expiry_failure(machine, [("hit", "a")] * 6, {"hit": "a"}).error)


class Keys:
    """Each key lasts for 30 s, and counts as new for the first 10."""

    def __init__(self):
        self.until = {}

    def set(self, key, now):
        self.until[key] = now + 30

    def is_set(self, key, now):
        if now >= self.until.get(key, 0):
            self.until.pop(key, None)
        return key in self.until

    def is_new(self, key, now):
        return now < self.until.get(key, 0) - 20

    def touch(self, key, now):
        if is_set := self.is_set(key, now):
            self.set(key, now)
        return is_set


def test_sweep_finds_an_expiry_that_takes_newer_keys_with_it():
    class SharesATtl(servers.OnRedis):
        def set(self, key: str) -> None:
            self.redis.pipeline().sadd("keys", key).expire("keys", 30, nx=True).execute()

        def is_set(self, key: str) -> bool:
            return bool(self.redis.sismember("keys", key))

    class SetOnce(Keys):
        def set(self, key, now):
            if not self.is_set(key, now):
                super().set(key, now)

    strategies = dict.fromkeys(["set", "is_set"], st.sampled_from("ab"))
    machine = variant(FlagMachine, server=SharesATtl, model=SetOnce, calls=strategies)
    assert "gave False" in str(expiry_failure(machine, [("set", "a")], dict.fromkeys(strategies, "a")).error)


@pytest.mark.parametrize("attributes", [{"palm_durations": [10, 30]}, {"advance": None, "step_s": 2.2}])
def test_sweep_finds_a_renewal_that_revives_a_key(attributes):
    class Revives(servers.OnRedis):
        def set(self, key: str) -> None:
            self.redis.set(key, "", ex=30)

        def is_set(self, key: str) -> bool:
            return bool(self.redis.exists(key))

        def is_new(self, key: str) -> bool:
            return self.redis.pttl(key) > 20_000

        def touch(self, key: str) -> bool:
            return self.is_set(key) and self.redis.set(key, "", ex=30)

    strategies = dict.fromkeys(["set", "is_set", "is_new", "touch"], st.just("a"))
    machine = variant(FlagMachine, server=Revives, model=Keys, calls=strategies, **attributes)
    expiry_failure(machine, [("set", "a")], dict.fromkeys(strategies, "a"))


@pytest.mark.parametrize(("revives_at", "first"), [(1, []), (1, ["2", "2"]), (3, ["2", "2", "2"])])
def test_sweep_finds_a_wrong_guess_that_revives_a_code(revives_at, first):
    """The model suggests the first wrong guess, but only an example can reach the path of the third."""

    class Guesses(servers.OnRedis):
        def send(self, code: str) -> None:
            self.redis.set("code", f"{code} 0", ex=30)

        def verify(self, code: str) -> bool:
            right, _, guesses = (self.redis.get("code") or b"").decode().partition(" ")
            if right and code != right and int(guesses) + 1 >= revives_at:
                self.redis.set("code", f"{right} {int(guesses) + 1}", keepttl=True)
            elif right and code != right:
                self.redis.set("code", f"{right} {int(guesses) + 1}", keepttl=True, xx=True)
            return code == right

    class Code(servers.Code):
        def send(self, code, now):
            self.code, self.until = code, now + 30

    strategies = {"send": st.just("1"), "verify": st.sampled_from("12")}
    machine = variant(FlagMachine, server=Guesses, model=Code, calls=strategies)
    calls = [("send", "1"), *(("verify", code) for code in first)]
    assert "verify('1') gave True" in str(expiry_failure(machine, calls, dict.fromkeys(strategies, "1")).error)


def test_default_that_a_model_assigns_again_is_not_a_change():
    """Otherwise the sweep would never release a lease that is held, and would miss the task that this leaves over."""
    model = Definition(servers.SqlMachine).new_model()
    holder = Definition(servers.SqlMachine).call(0, "holder", {})
    assert model.state_after(model.start, holder) == model.start


def test_unique_payloads_stay_unique_and_assume_may_reject_runs():
    def judge(self, sent, results):
        codes = [one.payload["code"] for one in self.palm_history[:-4] if one.function == "send"]
        assert len(codes) == len(set(codes))
        assume(len(codes) != 2)

    strategies = {"send": st.fixed_dictionaries({"code": st.uuids().map(str)}), "verify": servers.A_CODE}
    machine = variant(servers.CodeMachine, calls=strategies, instances=1, faults=["delay"], judge=judge)
    assert "around expiries" in search(machine, max_examples=5, database=None)


def test_failure_with_result_of_is_shrunk_and_can_be_pasted():
    machine = variant(servers.TokenMachine, server=servers.ChecksInMilliseconds, faults=(), palm_at_most_once=True)
    error = failure_of(machine, max_examples=10, database=None)
    assert "state.palm_result('issue', 'id'" in code_of(error)
    with pytest.raises(AssertionError) as pasted:
        exec(code_of(error), {"Machine": machine})
    assert str(pasted.value) == str(error)


def test_sweep_finds_an_early_expiry_in_memory():
    class EndsEarly:
        until = 0

        @palm.rpc
        def set(self) -> None:
            self.until = time.time() + 20

        @palm.rpc
        def is_set(self) -> bool:
            return time.time() < self.until

    machine = variant(FlagMachine, server=EndsEarly, instances=1, faults=["pause"])
    failure = sweep_after(machine, [("is_set", {}), ("set", {})], FLAG_CLOSING).run()
    assert "is_set() gave False" in str(failure.error)


def test_machine_without_faults_still_gets_runs_around_expiries():
    summary = search(variant(servers.CodeMachine, faults=()), max_examples=4, database=None)
    assert re.search(r"faults interrupted 0 functions.* made [1-9]\d* runs around expiries", summary)


def test_sweep_races_on_a_path_that_needs_an_expiry():
    class TakesOver(palm.RegisteredServer):
        @palm.rpc
        def acquire(self, owner: str) -> bool:
            lease = f"{owner} {time.time() + 30}".encode()
            if self.store.put_if_absent("lease", lease):
                return True
            if is_free := float(self.store.get("lease").split()[1]) <= time.time():
                self.store.put("lease", lease)
            return is_free

    class Lease(servers.Lease):
        def acquire(self, owner, now):
            return self.holder(now) is None and super().acquire(owner, now)

    attributes = {"calls": {"acquire": servers.AN_OWNER}, "faults": ["delay"], "repeats": ()}
    machine = variant(servers.LeaseMachine, server=TakesOver, model=Lease, **attributes)
    failure = sweep_after(machine, [], {"acquire": {"owner": "ann"}}).run()
    assert [name for name, _ in failure.steps][:3] == ["begin", "palm_wait", "make_calls"]
    assert failure.steps[1][1]["seconds"] == 33


def test_failure_is_shrunk_shown_saved_and_can_be_pasted(monkeypatch):
    machine = variant(servers.TaskMachine, server=servers.EndsAPaidPlan, faults=["delay"])
    options = {"max_examples": 8, "derandomize": False, "database": InMemoryExampleDatabase()}
    error = failure_of(machine, **options)
    table = str(error).split("\n\n")[1].splitlines()
    assert any(row.lstrip().startswith("0:00:00.") and "*** a wait of 30 d" in row for row in table)
    assert table[-1].startswith("30 d 0:00:") and table[-1].endswith("<== WRONG")
    assert "`ends_a_paid_plan.end(" in str(error)
    assert len(code_of(error).splitlines()) == 5
    with pytest.raises(AssertionError) as pasted:
        exec(code_of(error), {"Machine": machine})
    assert str(pasted.value) == str(error)
    assert str(failure_of(machine, **options, phases=[Phase.reuse])) == str(error)


def test_machine_with_its_own_rules_waits_too():
    with pytest.raises(AssertionError, match="gave True"):
        generate(variant(servers.TokenMachine, server=servers.ChecksInMilliseconds), examples=10)


def test_judge_sees_the_final_calls_twice():
    seen = []
    run_flag([], judge=lambda self, sent, results: seen.extend(self.palm_history))
    assert [(one.function, one.answer) for one in seen] == ([("is_set", False)] * 2 + [("set", None)] * 2) * 2


@pytest.mark.long
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("machine", servers.BUGS)
def test_correct_server_passes_and_its_bug_fails(machine):
    summary = search(variant(machine), max_examples=30, database=None)
    assert "around expiries" in summary and "too large" not in summary
    buggy = variant(machine, server=servers.BUGS[machine])
    assert "no order of the calls" in str(failure_of(buggy, max_examples=100, phases=[Phase.generate]))
