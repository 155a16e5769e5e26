"""The races that a model proposes, the paths that an overlap has opened, and delays in a called server."""

from __future__ import annotations

import re
import sqlite3
import uuid
from collections import Counter
from contextlib import closing, nullcontext
from functools import partial

import pytest
from hypothesis import seed
from hypothesis import strategies as st

import palm
from palm.errors import BadRequest
from palm.testing import ModelMachine, notes, result_of
from palm.testing.machine.search.samples import sample
from palm.testing.machine.search.steps import as_code, replay
from palm.testing.machine.search.sweep import Sweep
from tests.support.examples import sampled, seeds
from tests.testing.machine import race_servers as servers
from tests.testing.machine.race_servers import Refused
from tests.testing.machine.test_search import faults_in, search, sweep_after


@pytest.fixture(autouse=True)
def captured(monkeypatch):
    monkeypatch.setattr(notes, "uncaptured", nullcontext)


def variant(machine, **attributes):
    return type(machine.__name__, (machine,), {"__module__": __name__, **attributes})


def fixed(server):
    return type(server.__name__, (server,), {"has_one_lock": True, "is_atomic": True})


def calls_in(steps):
    return [call[1:3] for _, arguments in steps for call in arguments.get("calls", ())]


# -- races that the model proposes ------------------------------------------------------------------------------------


class Seats:
    def __init__(self):
        self.buyers = set()

    def buy(self, buyer):
        if len(self.buyers) == 3 or buyer in self.buyers:
            raise Refused
        self.buyers.add(buyer)


class HallUnderDelays(ModelMachine):
    server, model, faults = servers.Hall, Seats, ["delay"]
    calls = {"buy": st.fixed_dictionaries({"buyer": st.sampled_from("abcde")})}


class Names:
    def __init__(self):
        self.names = {}

    def register(self, user, request=""):
        self.names.setdefault(user, "")

    def rename(self, user, name, request=""):
        if user not in self.names or name in self.names.values():
            raise Refused
        self.names[user] = name


USER, NAME = st.sampled_from("abc"), st.sampled_from("xyz")


class UsersUnderDelays(ModelMachine):
    server, model, faults = servers.Users, Names, ["delay"]
    calls = {
        "register": st.fixed_dictionaries({"user": USER}),
        "rename": st.fixed_dictionaries({"user": USER, "name": NAME}),
    }


def after_two_buyers(machine, **options):
    """The example never sells out, so it has no refusal to take a race from."""
    return sweep_after(machine, [("buy", {"buyer": "a"})], {"buy": {"buyer": "b"}}, **options)


def test_sweep_alone_finds_the_race_of_different_buyers_for_the_last_of_three_seats():
    failure = after_two_buyers(HallUnderDelays).run()
    assert "no order of the calls explains" in str(failure.error) and faults_in(failure.steps) == ["delay"]
    assert len({payload["buyer"] for _, payload in calls_in(failure.steps)}) == len(calls_in(failure.steps)) == 4
    with pytest.raises(AssertionError, match="no order of the calls explains"):
        exec("\n".join(as_code(HallUnderDelays, failure.steps)), {"HallUnderDelays": HallUnderDelays})


def test_sweep_keeps_the_earlier_calls_of_both_users_who_want_one_name():
    calls = [("register", {"user": user}) for user in "abc"]
    closing = {"register": {"user": "a"}, "rename": {"user": "c", "name": "x"}}
    failure = sweep_after(UsersUnderDelays, calls, closing).run()
    *earlier, (_, first), (_, second) = calls_in(failure.steps)
    assert first["name"] == second["name"]
    assert sorted(payload["user"] for _, payload in earlier) == sorted([first["user"], second["user"]])


@pytest.mark.parametrize("examples", [2, 6, 12])
def test_races_follow_all_other_faults_and_get_one_run_for_three_examples(examples, monkeypatch):
    def steps_of_sweep():
        sweep, runs = after_two_buyers(variant(HallUnderDelays, server=fixed(servers.Hall)), max_examples=examples), []
        sweep._replay = partial(lambda real, steps: runs.append(steps) or real(steps), sweep._replay)
        assert sweep.run() is None
        return runs, sweep.summary()

    runs, summary = steps_of_sweep()
    monkeypatch.setattr("palm.testing.machine.search.conflicts.ConflictFinder.races", lambda self: [])
    others, _ = steps_of_sweep()
    assert runs[: len(others)] == others and len(runs) == len(others) + examples // 3
    assert re.search(rf"tried {examples // 12} of \d+ races that the model proposed", summary)


def test_large_model_is_searched_with_fewer_calls():
    def model_calls(padding):
        made = []

        class Counting(Seats):
            def __init__(self):
                self.buyers, self.padding = set(), padding

            def buy(self, buyer):
                made.append(buyer)
                self.buyers.add(buyer)

        buyers = [("buy", {"buyer": str(number)}) for number in range(20)]
        machine = variant(HallUnderDelays, server=servers.OpenHall, model=Counting)
        sweep_after(machine, buyers, {"buy": {"buyer": "a"}}, max_examples=2)
        return len(made)

    assert model_calls(bytes(500_000)) < model_calls(b"") / 2


REQUESTS = {
    "free": lambda one: one,
    "unique id": lambda one: one | {"request": st.uuids().map(str)},
    "unique token": lambda one: one | {"request": st.builds(lambda: uuid.uuid4().hex[:12])},
    "shared": lambda one: one | {"request": st.shared(st.sampled_from("pq"), key="request")},
}
STRATEGIES = {
    **{name: lambda one, add=add: st.fixed_dictionaries(add(one)) for name, add in REQUESTS.items()},
    "dependent": lambda one: st.fixed_dictionaries(one).map(lambda it: it | {"request": it["user"].upper()}),
}


@pytest.mark.parametrize("instances", [1, 2])
@pytest.mark.parametrize(
    ("register", "rename"),
    sampled(
        [(one, other) for one in STRATEGIES for other in STRATEGIES],
        in_ci=[("unique token", "unique id"), ("shared", "dependent")],
    ),
)
def test_races_use_only_payloads_that_the_strategies_could_have_generated(register, rename, instances):
    def judge(self, sent, results):
        final = self.palm_history[-2 * instances :]
        # With several instances, the payloads of the final calls are repeated anyway.
        repeated = [call.payload for call in final] * (instances > 1)
        calls = [call for call in self.palm_history if call.payload not in repeated]
        kinds = {"register": register, "rename": rename}

        def requests(kind):
            return [call.payload["request"] for call in calls if kinds[call.function].startswith(kind)]

        assert len(set(requests("shared"))) <= 1
        assert max(Counter(requests("unique")).values(), default=1) == 1
        assert all(
            call.payload["request"] == call.payload["user"].upper()
            for call in calls
            if kinds[call.function] == "dependent"
        )

    calls = {
        "register": STRATEGIES[register]({"user": USER}),
        "rename": STRATEGIES[rename]({"user": USER, "name": NAME}),
    }
    machine = variant(UsersUnderDelays, server=fixed(servers.Users), calls=calls, judge=judge, instances=instances)
    summary = search(machine, max_examples=12, stateful_step_count=1)
    can_mix = rename in ("free", "unique id", "dependent")
    assert not can_mix or re.search(r"tried [1-9]\d* of \d+ races? that", summary)


def test_race_can_use_the_results_of_its_own_earlier_calls():
    class Accounts(servers.Users):
        @palm.rpc
        def open(self) -> str:
            self.register(user := str(self.store.increment("users")))
            return user

    class Model(Names):
        def open(self, result):
            self.register(result)

    calls = {"open": st.just({}), "rename": st.fixed_dictionaries({"user": result_of("open"), "name": st.just("x")})}
    machine = variant(UsersUnderDelays, server=Accounts, model=Model, calls=calls)
    latest = next(iter(sample(calls["rename"]).payloads.values()))
    failure = sweep_after(machine, [("open", {})] * 3, {"open": {}, "rename": latest}).run()
    assert [name for name, _ in calls_in(failure.steps)] == ["open", "open", "rename", "rename"]


# -- paths that an overlapping call has opened ------------------------------------------------------------------------


class Parcel(palm.RegisteredServer):
    @palm.rpc
    def pay(self) -> None:
        self.store.put("paid", b"")
        self.store.get("paid")

    @palm.rpc
    def ship(self) -> None:
        self.store.put("asked", b"")
        if self.store.get("paid") is not None:
            self.store.put("shipped", b"")


class Steps:
    is_paid = False

    def pay(self):
        self.is_paid = True

    def ship(self):
        pass


class ParcelUnderKills(ModelMachine):
    server, model, faults = Parcel, Steps, ["kill"]
    calls = {"pay": st.just({}), "ship": st.just({})}


def sweep_of_parcels(*examples):
    samples = {name: sample(strategy) for name, strategy in ParcelUnderKills.calls.items()}
    sweep = Sweep(ParcelUnderKills, samples, partial(replay, ParcelUnderKills), 100)
    for calls in examples * 20:
        steps = [("begin", {"seed": 0, "calls": calls[:1], "closing": {}}), ("make_calls", {"calls": calls[1:]})]
        sweep.learn([("begin", {"closing": {"pay": {}, "ship": {}}})], replay(ParcelUnderKills, steps))
    return sweep


OVERLAP = [(0, "pay", {}, ("delay", 4, 4)), (1, "ship", {}, None)]
"""The payment has written, but ends after the shipment."""


def test_sweep_tries_a_longer_sequence_if_the_shortest_needs_an_overlap():
    sweep = sweep_of_parcels(OVERLAP, [(0, "pay", {}, None), (0, "ship", {}, None)])
    assert sweep.run() is None
    assert sweep.summary() == "the sweep tried 5 of 5 faults at 3 places"


def test_sweep_begins_with_the_shortest_sequence_although_a_call_has_overlapped_it():
    """A bug may need the state after few calls."""
    overlap = [(0, "pay", {}, ("delay", 4, 4)), (1, "pay", {}, None)]
    sweep = sweep_of_parcels(overlap, [(0, "ship", {}, None), (0, "pay", {}, None)])
    paying = [one for goal, one in sweep._sequences.items() if goal.path.function == "pay" and goal.path.changes_model]
    assert min(len(one.calls) for one in paying) == 1


def test_summary_names_a_line_inside_a_transaction_that_only_a_second_run_reached():
    """The commit is the same on both paths, so only the statement before it can show the gap."""

    class Counting(palm.RegisteredServer):
        @palm.rpc
        def ship(self) -> None:
            with closing(sqlite3.connect("parcels.db")) as db:
                db.execute("INSERT INTO parcels VALUES (1)")
                if self.message.attempt > 1:
                    db.execute("DELETE FROM parcels")
                db.commit()

    def palm_setup(self, sim):
        with closing(sqlite3.connect("parcels.db")) as db:
            db.execute("CREATE TABLE parcels (id)")

    machine = variant(ParcelUnderKills, server=Counting, calls={"ship": st.just({})}, palm_setup=palm_setup)
    sweep = sweep_after(machine, [], {"ship": {}})
    steps = [("begin", {"seed": 0, "calls": [(0, "ship", {}, ("kill", 0, 0))], "closing": {"ship": {}}})]
    sweep.learn(steps, replay(machine, steps))
    assert sweep.run() is None
    [number] = re.findall(r"no fault for test_races.py:(\d+) in counting.ship, which", sweep.summary())
    assert number == str(Counting.ship.__code__.co_firstlineno + 5)


# -- a called server --------------------------------------------------------------------------------------------------


class Series:
    def __init__(self):
        self.names = []

    def issue(self, name):
        self.names += [name] * (name not in self.names)
        return self.names.index(name) + 1


class InvoicesUnderFaults(ModelMachine):
    server, model, numbers = servers.Invoices, Series, servers.Numbers
    calls = {"issue": st.fixed_dictionaries({"name": st.sampled_from("abc")})}

    def palm_setup(self, sim):
        sim.serve(self.numbers, name="numbers", instances=2)


def test_sweep_finds_a_lost_update_in_a_delayed_server():
    failure = sweep_after(InvoicesUnderFaults, [], {"issue": {"name": "a"}}).run()
    assert "no order of the calls explains" in str(failure.error) and faults_in(failure.steps) == ["delay"]


def test_examples_find_a_lost_update_in_a_delayed_server():
    with pytest.raises(AssertionError, match="no order of the calls explains"):
        search(variant(InvoicesUnderFaults, palm_sweep=False), phases=["generate"])


@pytest.mark.parametrize("number", seeds(3))
def test_delayed_server_gets_only_delays_and_a_correct_one_passes(number):
    faults = set()

    def judge(self, sent, results):
        faults.update(
            step.description for step in self.sim.timeline.steps if step.is_fault and step.server == "numbers"
        )

    machine = variant(InvoicesUnderFaults, numbers=fixed(servers.Numbers), judge=judge)
    search(seed(number)(machine), max_examples=12)
    assert faults and all("delay" in fault or "held" in fault for fault in faults), faults


def test_fake_that_keeps_its_data_in_memory_raises_no_false_alarm():
    class FakeNumbers(servers.Numbers):
        def __init__(self):
            self.series = Series()

        def assign(self, document: str) -> int:
            self.store.put("last", document.encode())
            return self.series.issue(document)

    machine = variant(InvoicesUnderFaults, palm_setup=lambda _, sim: sim.serve(FakeNumbers, name="numbers"))
    assert re.search(r"the sweep tried [1-9]", search(machine, max_examples=4, database=None))


def test_called_server_is_left_alone_if_palm_delayed_omits_it():
    durations = set()

    def judge(self, sent, results):
        steps = [step for step in self.sim.timeline.steps if step.server == "numbers"]
        assert not any(step.is_fault for step in steps)
        durations.update(step.done_ns - step.at_ns for step in steps if step.writes)

    machine = variant(InvoicesUnderFaults, numbers=fixed(servers.Numbers), palm_delayed=(), judge=judge)
    search(machine, max_examples=4)
    assert min(durations) < 20_000_000


@pytest.mark.parametrize(
    ("names", "error"), [({"number"}, "unknown name 'number'.*numbers"), ("numbers", "must be a set of names")]
)
def test_mistake_in_palm_delayed_is_named(names, error):
    with pytest.raises(BadRequest, match=error):
        search(variant(InvoicesUnderFaults, palm_delayed=names), max_examples=1)
