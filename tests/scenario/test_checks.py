"""The built-in checks, on handwritten and generated histories."""

from __future__ import annotations

from itertools import pairwise
from pathlib import Path
from typing import Sequence

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from palm.core.ledger import Ledger
from palm.scenario import load
from palm.scenario.checks.checkers import (
    CheckResult,
    Verdict,
    bounded,
    conserved,
    drained,
    exactly_once,
    faults_had_effect,
    in_order,
    latency,
    never,
    no_orphans,
    one_holder,
    registered,
    sometimes,
)
from palm.scenario.checks.checkers import results as results_check
from palm.scenario.checks.evaluate import evaluate_checks, run_check, worst_verdict
from palm.scenario.expectations import CHECKS, ExpectedEvent
from palm.scenario.sources import CodeRef
from palm.scenario.units import Rate
from palm.sim.history import ENDS, Entry, EntryKind, History, Interval
from tests.support.examples import scaled

HOLDS, BROKEN, INCONCLUSIVE = Verdict.HOLDS, Verdict.BROKEN, Verdict.INCONCLUSIVE
SENT, DELIVERED, EXPIRED = EntryKind.SENT, EntryKind.DELIVERED, EntryKind.EXPIRED
REGISTERED, LEASE_EXPIRED, CRASHED = EntryKind.REGISTERED, EntryKind.LEASE_EXPIRED, EntryKind.CRASHED
S = 10**9
PARTITION = Path(__file__).parents[2] / "scenarios" / "partition.yaml"


def nothing_is_wrong(run: History) -> str:
    """A custom check that always passes."""
    return ""


def message(at: int, kind: EntryKind, sequence: int) -> Entry:
    return Entry(at, kind, job="main", sequence=sequence)


def history(entries: Sequence[Entry], **more: object) -> History:
    end = more.pop("end_ns", entries[-1].at if entries else 0)
    return History(entries=entries, end_ns=end, **more)  # type: ignore[arg-type]


@st.composite
def valid_runs(draw: st.DrawFn) -> History:
    """Generate valid runs, in which each message is sent once, ends at most once, and is counted correctly by the
    client.
    """
    count = draw(st.integers(1, 30))
    outcomes = draw(st.lists(st.sampled_from([*ENDS, None]), min_size=count, max_size=count))
    events: list[Entry] = []
    for sequence, outcome in enumerate(outcomes):
        sent = draw(st.integers(0, 1000))
        events.append(message(sent, SENT, sequence))
        if outcome is not None:
            events.append(message(sent + draw(st.integers(1, 1000)), outcome, sequence))
    names = [ENDS[outcome] if outcome is not None else "in_flight" for outcome in outcomes]
    counted = Ledger(sent=count, **{name: names.count(name) for name in set(names)})
    return history(sorted(events, key=lambda entry: entry.at), counts={"main": counted}, end_ns=3000)


# -- messages ---------------------------------------------------------------------------------------------------------


@settings(max_examples=scaled(100))
@given(valid_runs())
def test_valid_run_is_conserved(run):
    assert conserved(run, jobs=["main"]).verdict is HOLDS


@settings(max_examples=scaled(100))
@given(valid_runs(), st.data())
def test_run_with_a_duplicated_or_missing_event_is_not_conserved(run, data):
    """The check detects it from the events or from the client's counts."""
    index = data.draw(st.integers(0, len(run.entries) - 1))
    cut = history([*run.entries[:index], *run.entries[index + 1 :]], counts=run.counts)
    doubled = history([*run.entries[: index + 1], *run.entries[index:]], counts=run.counts)
    assert conserved(doubled, jobs=["main"]).verdict is BROKEN
    assert conserved(cut, jobs=["main"]).verdict is not HOLDS


def test_ledger_that_contradicts_the_events_is_detected():
    """A ledger must match what happened, and not merely add up."""
    run = history([message(1, SENT, 0), message(2, DELIVERED, 0)], counts={"main": Ledger(sent=1, expired=1)})
    result = conserved(run, jobs=["main"])
    assert result.verdict is BROKEN and "the client counted" in result.why


def test_run_without_messages_is_inconclusive():
    """The exception is a check that expects messages, which is broken."""
    run = history([], end_ns=S)
    assert conserved(run, jobs=["main"]).verdict is INCONCLUSIVE
    assert in_order(run, job="main").verdict is INCONCLUSIVE
    assert bounded(run, job="main", limit=1).verdict is INCONCLUSIVE
    assert drained(run, job="main", within_ns=None, after=None).verdict is INCONCLUSIVE
    assert exactly_once(run, job="main", count=1).verdict is BROKEN


@settings(max_examples=scaled(100))
@given(valid_runs())
def test_exactly_once_holds_only_if_every_message_was_delivered(run):
    """Expired, failed and dead-lettered messages do not count as delivered."""
    tally = run.counts["main"]
    result = exactly_once(run, job="main", count=tally.sent)
    assert result.verdict is (HOLDS if tally.delivered == tally.sent else BROKEN)


@pytest.mark.parametrize(
    ("entries", "expected_text"),
    [
        ([message(1, SENT, 0), message(2, DELIVERED, 0), message(3, DELIVERED, 0)], "delivered more than once: 0"),
        ([message(1, SENT, 0), message(2, DELIVERED, 0), message(3, DELIVERED, 9)], "delivered but never sent: 9"),
        ([message(1, SENT, 0)], "1 were not delivered (1 still in flight at the end): 0"),
        ([message(1, SENT, 0), message(2, EXPIRED, 0)], "1 were not delivered (1 expired): 0"),
        (
            [message(1, SENT, 0), message(2, EntryKind.FAILED, 0)._replace(detail="ValueError: not so")],
            "1 were not delivered (1 failed): 0; the first failed with ValueError: not so",
        ),
        ([message(1, SENT, 0), message(2, DELIVERED, 0)], "1 of its 2 messages were sent when the run ended"),
    ],
)
def test_exactly_once_explains_each_violation(entries, expected_text):
    """It distinguishes duplicated, invented, lost and unsent messages."""
    result = exactly_once(history(entries), job="main", count=2)
    assert result.verdict is BROKEN and expected_text in result.why


@given(st.lists(st.integers(0, 20), min_size=2, max_size=10))
def test_in_order_requires_strictly_increasing_sequences(sequences):
    """Gaps are allowed, but repeats are not."""
    run = history([message(at, DELIVERED, sequence) for at, sequence in enumerate(sequences)])
    rises = all(a < b for a, b in pairwise(sequences))
    assert in_order(run, job="main").verdict is (HOLDS if rises else BROKEN)


@settings(max_examples=scaled(100))
@given(valid_runs(), st.integers(1, 31))
def test_bounded_checks_the_peak_of_messages_in_flight(run, limit):
    level, peak = 0, 0
    for entry in run.entries:
        level += 1 if entry.kind is SENT else -1
        peak = max(peak, level)
    assert bounded(run, job="main", limit=limit).verdict is (HOLDS if peak <= limit else BROKEN)


def test_bounded_reports_the_peak_and_its_time():
    run = history([message(1 * S, SENT, 0), message(2 * S, SENT, 1), message(3 * S, DELIVERED, 0)])
    assert bounded(run, job="main", limit=1).why == "main: at most 2 in flight, at 2.000 s; the limit is 1"


@settings(max_examples=scaled(100))
@given(valid_runs())
def test_drained_at_the_end_means_nothing_in_flight(run):
    """An idle moment before the end does not count."""
    result = drained(run, job="main", within_ns=None, after=None)
    assert result.verdict is (HOLDS if run.counts["main"].in_flight == 0 else BROKEN)


def test_drained_within_needs_an_idle_moment_in_the_window():
    """The window starts when the step ends."""
    entries = [message(1, SENT, 0), message(5, DELIVERED, 0), message(6, SENT, 1), message(20, DELIVERED, 1)]
    active = {"cut": (Interval(2, 7),)}
    run = history(entries, active=active, end_ns=30)
    assert drained(run, job="main", within_ns=10, after="cut").verdict is BROKEN
    assert drained(run, job="main", within_ns=13, after="cut").verdict is HOLDS
    assert drained(run, job="main", within_ns=13, after="other").verdict is INCONCLUSIVE


def test_time_before_the_first_message_does_not_count_as_drained():
    run = history([message(5, SENT, 0), message(50, DELIVERED, 0)], end_ns=60)
    assert drained(run, job="main", within_ns=20, after=None).verdict is BROKEN
    assert drained(run, job="main", within_ns=50, after=None).verdict is HOLDS


@settings(max_examples=scaled(100))
@given(st.lists(st.integers(1, 10**9), min_size=100, max_size=150), st.integers(1, 10**9))
def test_p99_is_the_nearest_rank(times, limit):
    """This is the smallest value with at least 99% of the samples at or below it."""
    events = [message(0, SENT, n) for n in range(len(times))]
    events += [message(at, DELIVERED, n) for at, n in sorted((at, n) for n, at in enumerate(times))]
    within = sum(at <= limit for at in times) * 100 >= 99 * len(times)
    assert latency(history(events), job="main", p50_ns=None, p99_ns=limit).verdict is (HOLDS if within else BROKEN)


def test_latency_excludes_messages_in_flight_during_a_fault():
    """Any overlap with the fault excludes a message."""
    events = [message(n, SENT, n) for n in range(200)] + [message(1000 + n, DELIVERED, n) for n in range(200)]
    slow = [message(5000, SENT, 200), message(9000, DELIVERED, 200)]
    run = history(events + slow, active={"cut": (Interval(6000, 7000),)})
    assert latency(run, job="main", p50_ns=None, p99_ns=1000, outside=["cut"]).verdict is HOLDS
    with_faults = history(events + slow, active={"cut": (Interval(0, 9000),)})
    assert latency(with_faults, job="main", p50_ns=None, p99_ns=1000, outside=["cut"]).verdict is INCONCLUSIVE


# -- instances --------------------------------------------------------------------------------------------------------


def instance(at: int, kind: EntryKind, index: int, incarnation: str) -> Entry:
    return Entry(at, kind, server="count", instance=f"count[{index}]", detail=incarnation)


def test_registered_counts_only_live_instances():
    """A record that outlives its process does not count for the next incarnation."""
    entries = [
        instance(1, REGISTERED, 0, "a"),
        instance(1, REGISTERED, 1, "b"),
        instance(10, CRASHED, 1, "b"),
        instance(18, REGISTERED, 1, "c"),
        instance(19, LEASE_EXPIRED, 1, "b"),
    ]
    run = history(entries, active={"die": (Interval(10, 12),)}, end_ns=50)
    assert registered(run, sizes={"count": 2}, within_ns=5, after="die").verdict is BROKEN
    assert registered(run, sizes={"count": 2}, within_ns=6, after="die").verdict is HOLDS
    assert registered(run, sizes={"count": 2}, within_ns=5, after=None).verdict is HOLDS


def test_registered_reports_missing_instances_and_the_time_window():
    run = history([instance(1, REGISTERED, 0, "a")], end_ns=100 * S)
    result = registered(run, sizes={"count": 2}, within_ns=5 * S, after=None)
    assert (result.verdict, result.why) == (BROKEN, "not registered: 1 of 2 of count, from 0.000 s to 5.000 s")


def test_registered_is_inconclusive_if_the_run_ends_too_early():
    run = history([instance(1, REGISTERED, 0, "a")], end_ns=4)
    assert registered(run, sizes={"count": 2}, within_ns=5, after=None).verdict is INCONCLUSIVE


def test_fenced_role_is_broken_if_a_worker_returns_to_an_earlier_leader():
    """Workers are checked separately, because they may learn of a new leader at different times."""

    def obeyed(*orders: tuple[int, str, str]) -> History:
        led = Entry(at=0, kind=EntryKind.LED, server="s", instance="s[0]", detail="4")
        return history(
            [led]
            + [
                Entry(at=at, kind=EntryKind.OBEYED, server="s", instance=instance_name, detail=t)
                for at, instance_name, t in orders
            ]
        )

    good = obeyed((1, "s[1]", "4"), (2, "s[1]", "9"), (3, "s[2]", "4"), (4, "s[2]", "9"))
    assert one_holder(good, server="s", fenced=True).verdict is Verdict.HOLDS
    bad = obeyed((1, "s[1]", "9"), (2, "s[1]", "4"))
    assert one_holder(bad, server="s").verdict is Verdict.HOLDS
    found = one_holder(bad, server="s", fenced=True)
    assert found.verdict is Verdict.BROKEN and "s[1] accepted work from a leader of term 4" in found.why


def test_no_orphans_is_inconclusive_if_leaks_were_not_inspected():
    verdicts = [no_orphans(history([], left_open=left)).verdict for left in ([], ["a lease"], None)]
    assert verdicts == [HOLDS, BROKEN, INCONCLUSIVE]


# -- expected events --------------------------------------------------------------------------------------------------


def test_sometimes_and_never_filter_by_kind_server_job_and_step():
    run = history([instance(5, LEASE_EXPIRED, 0, "a")], active={"cut": (Interval(3, 6),), "late": (Interval(7, 9),)})
    seen = [{}, {"server": "count"}, {"during": "cut"}]
    unseen = [{"server": "clean"}, {"job": "main"}, {"during": "late"}, {"during": "none"}]
    for narrowed in seen:
        assert sometimes(ExpectedEvent(kind="lease-expired", **narrowed), run).verdict is HOLDS
        assert never(ExpectedEvent(kind="lease-expired", **narrowed), run).verdict is BROKEN
    for narrowed in unseen:
        assert sometimes(ExpectedEvent(kind="lease-expired", **narrowed), run).verdict is INCONCLUSIVE
        assert never(ExpectedEvent(kind="lease-expired", **narrowed), run).verdict is HOLDS


def test_skipped_or_ineffective_fault_makes_the_run_inconclusive():
    """The reason names each such fault."""
    run = history([], active={"cut": (Interval(1, 2),), "die": (Interval(1, 1),)}, touched={"cut": 3})
    assert faults_had_effect(["cut"], run).verdict is HOLDS
    result = faults_had_effect(["cut", "die", "back"], run)
    assert (result.verdict, result.why) == (INCONCLUSIVE, "back never ran, die had no effect")


# -- reductions -------------------------------------------------------------------------------------------------------


def reduced(absorbed: int, *settled: str) -> list[Entry]:
    """Return the entries for ten sent messages, of which the first `absorbed` are absorbed and some are settled."""
    sent = [Entry(1, SENT, "main", sequence) for sequence in range(10)]
    return [
        *sent,
        *(Entry(2, EntryKind.ABSORBED, "main", sequence) for sequence in range(absorbed)),
        *(Entry(3, EntryKind.SETTLED, "main", detail=one) for one in settled),
    ]


def test_absorbed_messages_are_in_flight_until_they_are_settled():
    """They are delivered with the result that contains them, and no more can settle than were absorbed."""
    for entries, ledger in (
        (reduced(10), Ledger(sent=10, in_flight=10)),
        (reduced(10, "6 delivered"), Ledger(sent=10, delivered=6, in_flight=4)),
        (reduced(10, "6 delivered", "4 failed"), Ledger(sent=10, delivered=6, failed=4)),
    ):
        run = History(entries=entries, end_ns=S, counts={"main": ledger})
        assert conserved(run, jobs=["main"]).verdict is HOLDS, ledger
    assert conserved(history(reduced(3, "4 delivered")), jobs=["main"]).verdict is BROKEN
    assert exactly_once(history(reduced(10, "10 delivered")), job="main", count=10).verdict is HOLDS
    assert exactly_once(history(reduced(10, "9 delivered", "1 failed")), job="main", count=10).verdict is BROKEN
    assert exactly_once(history(reduced(9, "9 delivered")), job="main", count=10).verdict is BROKEN


def test_results_check_ignores_order():
    """Missing, extra and duplicate results break it. It is inconclusive if results were not recorded."""
    run = History(entries=[], end_ns=S, results={"main": [b"2", b"1"]})
    assert results_check(run, job="main", expected=[b"1", b"2"]).verdict is HOLDS
    for expected, expected_text in (
        ([b"1"], "unexpected"),
        ([b"1", b"2", b"2"], "missing"),
        ([b"1", b"3"], "missing b'3'"),
    ):
        result = results_check(run, job="main", expected=expected)
        assert result.verdict is BROKEN and expected_text in result.why
    assert results_check(history([]), job="main", expected=[]).verdict is INCONCLUSIVE


# -- all together -----------------------------------------------------------------------------------------------------

PARTITION = Path(__file__).parents[2] / "scenarios" / "partition.yaml"


def test_empty_run_of_the_partition_scenario_does_not_pass():
    """Every expectation gets a result, starting with the ledger, and none of them holds."""
    scenario = load(PARTITION)
    results = evaluate_checks(scenario, History(entries=[], end_ns=scenario.clock.limit_ns))
    expect = scenario.expect
    requested = len(expect.always) + len(expect.eventually) + len(expect.finally_) + len(expect.sometimes)
    assert len(results) == 1 + requested + 1
    assert results[0].check == "conserved"
    assert HOLDS not in [result.verdict for result in results]
    assert worst_verdict(results) is BROKEN


def test_every_declared_check_is_implemented():
    run = history([], end_ns=S)
    own = CodeRef(Path(__file__), "nothing_is_wrong", None)
    values: dict[str, object] = {"min_rate": Rate(1, S), "run": own}
    values |= {"job": "main", "limit": 1, "server": "count", "servers": ("count",), "within_ns": 1, "p99_ns": 1}
    values["workload"] = "kv"
    values["expected"] = (b"1",)
    job = load(PARTITION).load[0]
    for name, shape in CHECKS.items():
        check = shape(**{key: value for key, value in values.items() if key in shape.__dataclass_fields__})
        assert run_check(check, run, {"count": 1}, {"main": job}).check == name


@given(st.lists(st.sampled_from(Verdict)))
def test_overall_verdict_is_the_worst(verdicts):
    """Broken outranks inconclusive, and the exit codes are 0, 1 and 2."""
    results = [CheckResult(check="x", verdict=verdict, why="") for verdict in verdicts]
    worst = BROKEN if BROKEN in verdicts else INCONCLUSIVE if INCONCLUSIVE in verdicts else HOLDS
    assert worst_verdict(results) is worst
    assert worst.exit_code == {HOLDS: 0, BROKEN: 1, INCONCLUSIVE: 2}[worst]
