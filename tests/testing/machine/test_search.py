"""The search of a `ModelMachine`'s `TestCase`: the sweep, its budget, shrinking, saved steps and progress."""

from __future__ import annotations

import itertools
import os
import pickle
import random
import re
import secrets
import uuid
from collections import Counter
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import cache, partial
from hashlib import sha256
from math import inf
from pathlib import Path

import numpy
import pytest
from hypothesis import Phase, assume, event, given, note, seed, settings, target
from hypothesis import strategies as st
from hypothesis.database import InMemoryExampleDatabase
from hypothesis.stateful import initialize

import palm
from palm.testing import ModelMachine, notes, result_of
from palm.testing.machine.earlier_results import Result
from palm.testing.machine.search import driver, progress
from palm.testing.machine.search.fault_plans import with_distinct_ids
from palm.testing.machine.search.samples import sample
from palm.testing.machine.search.saved_steps import SavedSteps
from palm.testing.machine.search.steps import as_code, replay
from palm.testing.machine.search.sweep import Sweep
from palm.testing.recorder import Recording
from tests.support.examples import sampled, thinned
from tests.testing.machine import model_servers as servers
from tests.testing.machine.test_model_machine import machine_with, write


@pytest.fixture(autouse=True)
def captured(monkeypatch):
    """Keep the first failures of these machines out of the terminal."""
    monkeypatch.setattr(notes, "uncaptured", nullcontext)


def search(machine, **options):
    """Run the machine's test, and return its line of pytest's summary."""
    test = machine.TestCase()
    test.settings = settings(test.settings, **options)
    test.runTest()
    return notes.take_notes()[-1]


def failure_of(machine, **options):
    with pytest.raises((AssertionError, pytest.fail.Exception)) as raised:
        search(machine, **options)
    return raised.value


def code_of(error):
    return "\n".join(line for line in error.__notes__ if line.startswith("state"))


def sweep_after(machine, calls, closing, max_examples=50):
    """Return a sweep that knows one example without faults or races, so that only its own can find a bug."""
    samples = {name: sample(strategy) for name, strategy in machine.calls.items()}
    sweep = Sweep(machine, samples, partial(replay, machine), max_examples)
    steps = [("begin", {"seed": 0, "calls": [(0, *call, None) for call in calls], "closing": closing})]
    example = replay(machine, steps)
    for _ in range(max_examples):
        sweep.learn(steps, example)
    return sweep


def faults_in(steps):
    return [call[3][0] for _, arguments in steps for call in arguments.get("calls", ()) if call[3]]


# -- the sweep --------------------------------------------------------------------------------------------------------


def test_sweep_finds_a_late_write():
    failure = sweep_after(machine_with(), [write(1)[1:3]], {"write": {"value": 1}, "read": {}}).run()
    assert 'repeats = {"write"}' in str(failure.error)
    assert faults_in(failure.steps) == ["pause"]


def test_sweep_repeats_a_killed_call_that_palm_does_not():
    """The lost call could otherwise have taken effect just after the final reads."""

    class Coupon(servers.Kv):
        def write(self, value: int) -> None:
            if self.store.put_if_absent("used", b""):
                super().write(value)

    calls = {"write": st.just({"value": 1}), "read": st.just({})}
    machine = machine_with(server=Coupon, calls=calls, faults=["kill"], palm_at_most_once=True)
    failure = sweep_after(machine, [], {"write": {"value": 1}, "read": {}}).run()
    assert str(failure.error).startswith("read() gave None")


def checkout(approvals, unsafe):
    class Approvals:
        def __init__(self):
            self.counts = {}

        def create(self, name, result):
            self.counts[result["order"]] = 0

        def approve(self, order):
            self.counts[order] += 1
            return self.counts[order]

        def pay(self, order):
            return self.counts[order] >= approvals

    class Machine(ModelMachine):
        server = type("Checkout", (servers.Checkout,), {"approvals": approvals, "unsafe": unsafe})
        model, faults = Approvals, ["kill"]
        calls = {"create": st.just("a"), "approve": result_of("create", "order"), "pay": result_of("create", "order")}

        def judge(self, sent, results):
            assert set(Counter(file.stem for file in Path().glob("sent *")).values()) <= {1}, "sent twice"

    return Machine


@pytest.mark.model
def test_sweep_finds_a_repeated_send_at_any_place_and_depth_with_the_fewest_calls():
    """One helper makes all the sends, and the example has paid the middle one of three orders."""
    middle, latest = Result("create", "order", -2), Result("create", "order")
    for approvals, unsafe in thinned([(depth, place) for depth in (2, 0, 1) for place in (2, 1, 0, None)]):
        machine = checkout(approvals, unsafe)
        calls = [*[("create", "a")] * 3, ("approve", latest), *[("approve", middle)] * 2, ("pay", middle)]
        sweep = sweep_after(machine, calls, {"create": "a", "approve": latest, "pay": latest})
        failure = sweep.run()
        if unsafe is None:
            assert failure is None and sweep.tried == sweep.planned == 7
            continue
        assert [call[1] for call in failure.steps[0][1]["calls"]] == ["create", *["approve"] * approvals, "pay"]
        with pytest.raises(AssertionError, match="sent twice"):
            exec("\n".join(as_code(machine, failure.steps)), {"Machine": machine})


class Balances:
    def __init__(self):
        self.money = Counter()

    def deposit(self, account, amount):
        self.money[account] += amount

    def double(self, name):
        self.money[name] *= 2

    def balance(self, account):
        return self.money[account]


@pytest.mark.parametrize("timing", [{}, {"step_s": 9}, {"service_s": 2}, {"service_s": 2, "advance": None}])
def test_sweep_sends_a_conflicting_call_during_a_delay_whatever_the_timing(timing):
    name = st.sampled_from("abc")
    calls = {
        "deposit": st.fixed_dictionaries({"account": name, "amount": st.integers(0, 1)}),
        "double": st.fixed_dictionaries({"name": name}),
        "balance": st.fixed_dictionaries({"account": name}),
    }
    machine = machine_with(server=servers.Accounts, model=Balances, calls=calls, faults=["delay"], **timing)
    closing = {"deposit": {"account": "b", "amount": 0}, "double": {"name": "c"}, "balance": {"account": "a"}}
    failure = sweep_after(machine, [("deposit", {"account": "c", "amount": 1})], closing).run()
    assert "no order of the calls" in str(failure.error)
    assert faults_in(failure.steps) == ["delay"]


@pytest.mark.parametrize("tenant", [st.just(0), st.shared(st.integers(0, 99))], ids=["unique", "shared"])
def test_sweep_keeps_unique_arguments_unique_and_shared_ones_equal(tenant):
    class Count:
        total = 0

        def add(self, tenant, request):
            self.total += 1

        def count(self, tenant):
            return self.total

    calls = {
        "add": st.fixed_dictionaries({"tenant": tenant, "request": st.uuids().map(str)}),
        "count": st.fixed_dictionaries({"tenant": tenant}),
    }
    summary = search(machine_with(server=servers.Requests, model=Count, calls=calls), max_examples=8)
    assert re.search(r"tried [1-9]", summary)


@dataclass
class Ticket:
    token: str = field(default_factory=partial(secrets.token_hex, 6), repr=False)


TICKETS = {
    "secret": st.builds(lambda: {"token": secrets.token_hex(6)}),
    "random": st.builds(lambda: {"token": str(random.getrandbits(64))}),
    "uuid": st.uuids().map(lambda one: {"token": str(one)}),
    "not in repr": st.builds(Ticket),
}
PAYLOAD_SHAPES = {
    "required": lambda ticket: st.fixed_dictionaries({"ticket": ticket}),
    "mapped": lambda ticket: ticket.map(lambda one: {"ticket": one}),
    "optional": lambda ticket: st.fixed_dictionaries({"ticket": st.none() | ticket}),
    "beside an id": lambda ticket: st.fixed_dictionaries({"id": st.uuids().map(str), "ticket": st.none() | ticket}),
}


@pytest.mark.filterwarnings("ignore:Do not use the `random` module")
@pytest.mark.parametrize(
    ("kind", "shape"), sampled(itertools.product(TICKETS, PAYLOAD_SHAPES), in_ci=[("secret", "beside an id")])
)
def test_sweep_of_one_instance_never_repeats_a_unique_value(kind, shape):
    class Gate(servers.Requests):
        @palm.rpc
        def enter(self, ticket: Ticket | None, id: str = "") -> None:
            self.store.put("entered", b"")

    class Entries:
        def enter(self, ticket, id=""):
            pass

    def judge(self, sent, results):
        tickets = [call.payload["ticket"] for call in self.palm_history if call.payload["ticket"]]
        assert all(one != other for one, other in itertools.combinations(tickets, 2))

    strategy = PAYLOAD_SHAPES[shape](TICKETS[kind])
    machine = machine_with(server=Gate, model=Entries, calls={"enter": strategy}, instances=1, judge=judge)
    drawn = []
    seed(0)(settings(max_examples=5)(given(st.tuples(*[strategy] * 20))(lambda many: drawn.append(many))))()
    first, last, *_ = max(([one for one in many if one["ticket"]] for many in drawn), key=len)
    assert sweep_after(machine, [], {"enter": first}).run() is None
    sweep = sweep_after(machine, [("enter", first)], {"enter": last})
    assert sweep.run() is None and sweep.tried > 0


TENANTS = {
    "free": st.sampled_from("abc"),
    "shared": st.shared(st.sampled_from("abc")),
    "unique": st.uuids().map(str),
}


@pytest.mark.parametrize("instances", [1, 2])
@pytest.mark.parametrize("tenant", TENANTS)
def test_every_run_of_the_sweep_ends_with_a_call_of_each_function(tenant, instances):
    class Tenants(servers.Requests):
        @palm.rpc(at_most_once=True)  # so that a killed call has no result, unlike a final one
        def join(self, tenant: str) -> None:
            self.store.put(tenant, b"joined")

        @palm.rpc(at_most_once=True)
        def leave(self, tenant: str) -> None:
            self.store.put(tenant, b"left")

    class Model:
        def join(self, tenant):
            pass

        def leave(self, tenant):
            pass

    def judge(self, sent, results):
        final = Counter(call.function for call in self.palm_history[-2 * instances :] if call.has_result)
        assert final == {"join": instances, "leave": instances}

    calls = dict.fromkeys(["join", "leave"], st.fixed_dictionaries({"tenant": TENANTS[tenant]}))
    machine = machine_with(server=Tenants, model=Model, calls=calls, instances=instances, judge=judge)
    assert re.search(r"tried [1-9]", search(machine, max_examples=8))


@pytest.mark.parametrize("instances", [2, 3])
def test_sweep_does_not_race_a_unique_payload_that_the_final_calls_need(instances):
    class Tickets(servers.Requests):
        @palm.rpc
        def enter(self, ticket: str) -> int:
            while True:
                old = self.store.get("tokens")
                tokens = (old or b"").decode().split()
                if ticket in tokens:
                    return tokens.index(ticket) + 1
                self.store.compare_and_set("tokens", old, " ".join([*tokens, ticket]).encode())

    class LastTicket:
        """Only the final calls repeat a ticket, so it is enough to remember the last one."""

        last, count = None, 0

        def enter(self, ticket):
            self.count += ticket != self.last
            self.last = ticket
            return self.count

    calls = {"enter": st.uuids().map(lambda one: {"ticket": str(one)})}
    machine = machine_with(server=Tickets, model=LastTicket, calls=calls, instances=instances)
    assert re.search(r"tried [1-9]", search(machine, max_examples=8))


@pytest.mark.filterwarnings("ignore:Do not use the `random` module")
def test_import_that_uses_random_leaves_payloads_free():
    import_once = cache(random.random)
    assert sample(st.integers().map(lambda number: number and import_once() and number)).is_free


@pytest.mark.parametrize(
    ("value", "is_free", "ids"),
    [
        (st.lists(st.text()), True, ()),
        (st.from_regex("(a|b)+", fullmatch=True), True, ()),
        (st.builds(float, st.just("nan")), True, ()),
        (st.lists(st.integers(), min_size=2).map(numpy.array), True, ()),
        (st.builds(Ticket), False, ()),
        (st.uuids().map(str), False, ("value",)),
        (st.builds(uuid.uuid4), False, ("value",)),
        (st.uuids().map(lambda one: f"request-{one.hex}"), False, ("value",)),
        (st.builds("{}/{}".format, st.sampled_from("ab"), st.uuids()), False, ()),
        (st.none() | st.uuids(), False, ()),
        (st.none() | st.builds(uuid.uuid4), False, ()),
        (st.lists(st.builds(uuid.uuid4)), False, ()),
        (st.lists(st.builds(lambda: uuid.uuid4().hex[:12])), False, ()),
        (st.none() | st.builds(partial(next, itertools.count())), False, ()),
        (st.sampled_from([uuid.NAMESPACE_URL, uuid.NAMESPACE_DNS]), True, ()),
        (st.tuples(st.uuids(), st.integers()), False, ()),
        (st.tuples(st.shared(st.integers()), st.integers()).map(sum), False, ()),
    ],
)
def test_payloads_are_combined_only_if_their_strategy_keeps_no_state(value, is_free, ids):
    assert sample(st.fixed_dictionaries({"key": st.integers(), "value": value}))[1:] == (is_free, ids)


@pytest.mark.parametrize(
    ("other", "ids"),
    [(st.uuids(), ("id", "other")), (st.just(uuid.NAMESPACE_URL), ("id",)), (st.lists(st.uuids()), ())],
)
def test_ids_are_replaced_only_if_the_rest_of_the_payload_can_stay(other, ids):
    assert sample(st.fixed_dictionaries({"id": st.uuids(), "other": other})).ids == ids


DERIVATIONS = {
    "shard": lambda id, salt: (id.int >> salt) % 2,
    "canary": lambda id, salt: (id.int + salt) % 100 == 0,
    "signature": lambda id, salt: sha256(f"{id}{salt}".encode()).hexdigest()[:32],
    "key": lambda id, salt: uuid.uuid5(id, str(salt)),
}


@pytest.mark.parametrize("salt", [0, 31, 64, 127])  # `sample` runs Hypothesis, which cannot be nested in `given`
@pytest.mark.parametrize("derivation", DERIVATIONS)
def test_argument_that_is_derived_from_an_id_stays_with_it(derivation, salt):
    derive = partial(DERIVATIONS[derivation], salt=salt)
    samples = sample(st.fixed_dictionaries({"id": st.uuids()}).map(lambda one: one | {"other": derive(one["id"])}))
    assert samples.payloads and not samples.is_free
    for payload in samples.payloads.values():
        replaced = samples.with_unused_ids(payload, {payload["id"]})
        assert replaced == payload


def test_ids_differ_between_functions_whatever_their_form():
    forms = {"plain": st.uuids(), "text": st.uuids().map(str), "batch": st.tuples(st.uuids(), st.integers())}
    samples = {name: sample(st.fixed_dictionaries({"id": form})) for name, form in forms.items()}
    simplest = {name: next(iter(one.payloads.values())) for name, one in samples.items()}
    [(_, begin)] = with_distinct_ids([("begin", {"closing": simplest})], samples)
    plain, text, batch = (payload["id"] for payload in begin["closing"].values())
    assert len({plain, uuid.UUID(text), batch[0]}) == 3


def test_rare_payload_without_an_id_is_left_alone():
    assert sample(st.fixed_dictionaries({"id": st.uuids()})).with_unused_ids({}, set()) == {}


def test_sweep_races_a_call_with_a_copy_that_has_another_id():
    class Counts(servers.Requests):
        def add(self, tenant: int, request: str) -> None:
            super().add(tenant, str(self.count(tenant)))

    class Sets:
        def __init__(self):
            self.requests = set()

        def add(self, tenant, request):
            self.requests.add((tenant, request))

        def count(self, tenant):
            return sum(owner == tenant for owner, _ in self.requests)

    calls = {
        "add": st.fixed_dictionaries({"tenant": st.integers(), "request": st.uuids().map(str)}),
        "count": st.fixed_dictionaries({"tenant": st.integers()}),
    }
    machine = machine_with(server=Counts, model=Sets, calls=calls, faults=["delay"])
    closing = {"add": {"tenant": 4711, "request": str(uuid.UUID(int=1))}, "count": {"tenant": 4711}}
    failure = sweep_after(machine, [], closing).run()
    assert str(failure.error).startswith("count(tenant=4711) gave 1")


@pytest.mark.parametrize("seats", [1, 4])
def test_sweep_races_for_the_last_seat(seats):
    class Hall(servers.Requests):
        def book(self, guest: str) -> bool:
            if self.count(0) >= seats:
                return False
            self.add(0, self.message.id)
            return True

    class Seats:
        taken = 0

        def book(self, guest):
            was_free = self.taken < seats
            self.taken += was_free
            return was_free

    machine = machine_with(server=Hall, model=Seats, calls={"book": st.just("ann")}, faults=["delay"])
    failure = sweep_after(machine, [("book", "ann")] * 5, {"book": "ann"}).run()
    assert str(failure.error).startswith("book('ann') gave True")
    assert len(failure.steps[0][1]["calls"]) == seats


def test_sweep_races_two_large_orders_although_a_small_one_has_taken_their_path():
    class Hall(servers.Requests):
        def book(self, seats: int) -> bool:
            if seats > 1 and self.count(seats):
                return False
            self.add(seats, self.message.id)
            return True

    class OneLargeTable:
        def __init__(self):
            self.bookings = Counter()

        def book(self, seats):
            is_free = seats == 1 or not self.bookings[seats]
            self.bookings[seats] += is_free
            return is_free

    machine = machine_with(server=Hall, model=OneLargeTable, calls={"book": st.integers(1, 2)}, faults=["delay"])
    failure = sweep_after(machine, [("book", 1), ("book", 2), ("book", 2)], {"book": 1}).run()
    assert str(failure.error).startswith("book(2) gave True")


def test_sweep_covers_a_path_that_ends_in_an_allowed_exception():
    calls = {"write": st.just({"value": -1})}
    machine = machine_with(server=servers.RaisingKv, calls=calls, may_raise={servers.Deadlock}, faults=["kill"])
    sweep = sweep_after(machine, [], {"write": {"value": -1}})
    assert sweep.run() is None and sweep.tried > 0


def test_summary_names_the_lines_that_the_sweep_cannot_reach():
    class Retrying(servers.Kv):
        def write(self, value: int) -> None:
            super().write(value)
            if self.message.attempt > 1:
                self.store.put("retried", b"")

    machine = machine_with(server=Retrying, faults=["kill"])
    sweep = sweep_after(machine, [], {"write": {"value": 0}, "read": {}})
    steps = [("begin", {"seed": 0, "calls": [write(1, fault=("kill", 0, 0))], "closing": {"read": {}}})]
    sweep.learn(steps, replay(machine, steps))
    assert sweep.run() is None
    assert re.search(r"tried 2 of 2 faults .*no fault for \S*test_search.py:\d+ in retrying.write,", sweep.summary())


# -- the budget and the summary ---------------------------------------------------------------------------------------


def counting_machine(**attributes):
    histories = []

    def judge(self, sent, results):
        histories.append(repr(self.palm_history))
        target(len(histories))
        event("judged")

    return machine_with(repeats={"write"}, judge=judge, **attributes), histories


def test_sweep_makes_at_most_three_runs_for_each_example_and_says_what_it_left_out():
    machine, histories = counting_machine()
    summary = search(machine, max_examples=2)
    tried, planned, left = map(int, re.search(r"(\d+) of (\d+) faults.* of 6 runs.* left out (\d+)", summary).groups())
    assert len(histories) == 8
    assert tried > 0 and tried + left == planned


def test_default_settings_run_every_example_before_a_sweep_without_limit(monkeypatch):
    """A bug may need the arguments of any example, so the sweep must not take the place of one."""
    examples = []

    def run_sweep(sweep):
        examples.append((len(histories), sweep._max_runs))

    monkeypatch.setattr(Sweep, "run", run_sweep)
    monkeypatch.setattr(Sweep, "learn", lambda *arguments: None)
    passed = replay(machine_with(), [("begin", {"seed": 0, "calls": [write(1)], "closing": {"read": {}}})])
    histories = []
    monkeypatch.setattr(driver, "run_steps", lambda state, steps: histories.append(steps) or passed)
    machine = machine_with()
    summary = search(machine, max_examples=100, stateful_step_count=1)
    assert examples == [(100, inf)] and " in 100 examples" in summary


@pytest.mark.parametrize(
    ("attributes", "reason"),
    [
        ({"palm_sweep": False}, "palm_sweep is False"),
        ({"calls": {"write": st.runner().map(lambda machine: {"value": id(machine)})}}, "a strategy in `calls` needs"),
        ({"faults": ["cut"]}, "the machine has none of the faults"),
        ({"fill": initialize(data=st.data())(lambda self, data: None)}, "the arguments of the machine's own fill"),
    ],
)
def test_summary_says_why_there_was_no_sweep(attributes, reason):
    machine, histories = counting_machine(**attributes)
    assert f"no sweep, because {reason}" in search(machine, max_examples=1)
    assert len(histories) == 1


def test_fault_that_assume_rejects_does_not_count_as_tried():
    def judge(self, sent, results):
        assume(not any(step.is_fault for step in self.sim.timeline.steps))

    sweep = sweep_after(machine_with(judge=judge, faults=["kill"]), [], {"write": {"value": 0}, "read": {}})
    assert sweep.run() is None
    assert sweep.tried == 0 and "rejected by `assume`" in sweep.summary()


def test_seed_determines_all_runs():
    def runs(number):
        machine, histories = counting_machine(faults=["delay"])
        search(seed(number)(machine), max_examples=4, stateful_step_count=1, derandomize=False, database=None)
        return histories

    assert runs(1) == runs(1) != runs(2)


# -- failures ---------------------------------------------------------------------------------------------------------


def forbidding_seven(values=None, fail=pytest.fail, **attributes):
    """Return a machine that fails if a call, other than the final ones, writes 7. It also lists its runs."""
    runs = []

    def judge(self, sent, results):
        runs.append(self.palm_history)
        note("a note")
        if any(call.payload == {"value": 7} for call in self.palm_history[:-4]):
            fail("seven")

    value = st.sampled_from([0, 7]) if values is None else values
    calls = {"write": st.fixed_dictionaries({"value": value}), "read": st.just({})}
    return seed(0)(machine_with(**{"calls": calls, "judge": judge, "repeats": {"write"}, **attributes})), runs


def test_report_and_recording_are_those_of_the_smallest_failure():
    machine, _ = forbidding_seven()
    error = failure_of(machine)
    assert "calls=[(0, 'write', {'value': 7}, None)]" in code_of(error) and code_of(error).count("state.") == 2
    assert "a note" in error.__notes__
    assert len(Recording.latest.timeline.executions) == 5
    with pytest.raises(pytest.fail.Exception, match="seven"):
        given(st.none())(lambda _: exec(code_of(error), {"Machine": machine}))()


def test_failure_is_not_shrunk_without_that_phase(capsys):
    machine, runs = forbidding_seven()
    error = failure_of(machine, phases=[Phase.generate])
    assert repr(runs[-1]) == repr(runs[-2]) and code_of(error).count("state.begin") == 1
    assert "shrinking" not in capsys.readouterr().out


@pytest.fixture
def saving(monkeypatch):
    """Settings with a database."""
    monkeypatch.setattr("hypothesis.core.global_force_seed", None)
    return {"database": InMemoryExampleDatabase(), "derandomize": False}


def test_saved_steps_run_first_until_they_pass(saving):
    machine, runs = forbidding_seven(faults=())
    code = code_of(failure_of(machine, **saving))
    runs.clear()
    assert code_of(failure_of(machine, phases=[Phase.reuse], **saving)) == code
    assert len(runs) == 1
    search(machine, phases=[Phase.generate], max_examples=1, **saving)
    saved = SavedSteps(saving["database"], machine, {name: sample(one) for name, one in machine.calls.items()})
    assert saved.load()
    search(forbidding_seven(fail=str, faults=())[0], max_examples=1, **saving)
    assert saved.load() is None


def test_saved_steps_are_ignored_once_the_strategy_excludes_their_payload(saving):
    def values(highest):  # the `repr` of the strategy does not show its argument
        return st.integers(0, 1).map(lambda number: number * highest)

    failure_of(forbidding_seven(values(7), faults=())[0], **saving)
    search(forbidding_seven(values(6), faults=())[0], max_examples=2, **saving)


def test_saved_entry_cannot_call_a_function(saving, tmp_path):
    class Entry:
        def __reduce__(self):
            return os.mkdir, (str(tmp_path / "made"),)

    machine, _ = forbidding_seven(faults=())
    failure_of(machine, phases=[Phase.generate], **saving)
    for key in saving["database"].data:
        saving["database"].data[key] = {pickle.dumps(Entry())}
    search(machine, max_examples=1, **saving)
    assert not (tmp_path / "made").exists()


@pytest.mark.parametrize(("is_terminal", "silent_s"), [(True, 0), (True, 1e6), (False, 0)])
def test_progress_is_shown_on_a_terminal_after_a_while(monkeypatch, capsys, is_terminal, silent_s):
    monkeypatch.delenv("PYTEST_XDIST_WORKER", raising=False)
    monkeypatch.setattr("sys.stderr.isatty", lambda: is_terminal)
    monkeypatch.setattr(progress, "SILENT_S", silent_s)
    monkeypatch.setattr(progress, "INTERVAL_S", 0)
    search(machine_with(), max_examples=1)
    shown = capsys.readouterr().err
    if is_terminal and not silent_s:
        assert re.fullmatch(r"\nMachine: example 1\r.*the sweep has tried \d+ of \d+ faults\r\x1b\[K", shown)
    else:
        assert shown == ""
