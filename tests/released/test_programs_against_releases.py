"""Generated programs have the same effects, results, errors, dead letters and HTTP statuses as on 0.4.0 and 0.5.0.

The cancellations that 0.6.0 to 0.15.0 handled stay as they were, and a worker is free soon after its caller's timeout.
The exceptions are those of `tests.released.accepted`. `tests/released/programs.py` runs the programs, and the message
of a failure includes its input. `PALM_ALL_EXAMPLES=yes` makes it a long run.
"""

from __future__ import annotations

import json
import os
import random
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from tests.released import accepted
from tests.released.accepted import Difference
from tests.released.trees import ROOT, tree_of
from tests.support.examples import ALL, thinned
from tests.support.rare_states import reach

OLDER, NEWER = "b3be1ae2", "c0e285a0"
RECENT = [
    "22b156fa",
    "24c9d519",
    "2e9dc402",
    "d30bc01d",
    "4063a9e8",
    "05a6e51a",
    "95bdca75",
    "17c15eb6",
    "5bec54d8",
    "7a91420c",
]
SEEDS = range(20 if ALL else 1)
CALL_PROGRAMS, TIMED_PROGRAMS, JOB_PROGRAMS = (100, 20, 40) if ALL else (2, 1, 12)

BLOCKING_FORMS = ["plain", "threaded", "retried", "child", "batch", "generator", "child generator"]
ASYNC_FORMS = ["async", "async limited", "async batch", "async generator"]
FORMS = {
    "RegisteredServer": BLOCKING_FORMS + ASYNC_FORMS,
    "ButterflyServer": BLOCKING_FORMS + ASYNC_FORMS,
    "SourceServer": ["plain", "generator", "async"],
    "SinkServer": ["plain", "child", "async"],
    "ScatterGatherServer": ["plain", "child", "async"],
    "ReduceServer": ["plain", "child"],
    "KeyedServer": ["plain", "async"],
    "WindowedServer": ["plain"],
}
FOLDING_KINDS = ("ReduceServer", "KeyedServer", "WindowedServer")
"""These take only jobs, and no middleware."""
GROUP_STEPS = ["group", "group with sibling", "group with body"]
AWAITED_STEPS = ["call", "gather", "wait_for", "to_thread", "task", "tasks", *GROUP_STEPS]
"""The steps in which the function itself waits for a nested call."""
COMMON_STEPS = ["call", "call", "call", "write", "store", "poll", "stream", "background"]
BLOCKING_STEPS = [*COMMON_STEPS, "pool"]
ASYNC_STEPS = [*COMMON_STEPS, *AWAITED_STEPS, "shield", "shared", "shared", "shared gather", "shared wait_for", "idle"]
CALLEES = ["plain", "awaiting", "child", "plain_deeper"]
POLLING_CALLEES = ["polling", "polling_child", "polling_deeper", "polling_later"]


TRANSFER = {
    "kind": "RegisteredServer",
    "form": "plain",
    "cancellable": None,
    "body": [["call", "plain"], ["call", "plain"]],
    "finally": [],
    "back_kind": "RegisteredServer",
    "request": "call",
    "leaving": "cancel",
    "leave_s": 0.45,
    "has_others": False,
    "has_partner": False,
    "has_middleware": False,
}
BATCH = TRANSFER | {"form": "batch", "has_middleware": True}
RARE_CALLS = [
    TRANSFER,
    TRANSFER | {"form": "async", "body": [["shared", "polling"]], "has_others": True},
    TRANSFER | {"form": "async", "body": [["gather", "polling"]], "finally": [["call", "plain"]], "leaving": "timeout"},
    TRANSFER | {"form": "async", "body": [["gather", "plain"]], "cancellable": True},
    TRANSFER | {"form": "async generator", "request": "stream", "body": [["idle", ""]]},
    TRANSFER | {"form": "child", "finally": [["write", ""]]},
    TRANSFER | {"kind": "ReduceServer", "request": "job", "finally": [["poll", ""]]},
    BATCH | {"form": "async batch", "body": [["task", "polling"]]},
    BATCH | {"body": [["call", "polling"], ["poll", ""]], "has_partner": True},
    TRANSFER | {"form": "async", "body": [["group with sibling", "polling"]]},
]
UNRECOGNIZED_STEPS = ["gather in wait_for", "wait", "as_completed", "shield", "group with semaphore"]
TIMED = TRANSFER | {"leaving": "timeout", "is_timed": True}
RARE_TIMED = [
    TIMED | {"body": [["loop", ""]], "finally": [["call", "plain"]]},
    TIMED | {"form": "async", "body": [["gather in wait_for", "polling_long"]]},
]
REDUCTION = {"kind": "ReduceServer", "form": "child", "checked_in": "work", "is_split": False, "at_most_once": False}
RARE_JOBS = [REDUCTION | {"payloads": ["1", "2", "3", "4", "5", bad]} for bad in ("-2", "-1")]
"""These programs and `RARE_CALLS` show each accepted difference, so that even a short run reaches all of them."""


def generate_calls(rng: random.Random) -> dict:
    kind = rng.choice([*FORMS, *["RegisteredServer"] * 8, "ButterflyServer"])
    form = rng.choice(FORMS[kind] + [form for form in FORMS[kind] if form.startswith("async")])
    choices = ASYNC_STEPS if form.startswith("async") else BLOCKING_STEPS

    def steps(count: int) -> list[list[str]]:
        return [[rng.choice(choices), rng.choice(CALLEES + POLLING_CALLEES)] for _ in range(count)]

    body, clean_up = steps(rng.randint(1, 3)), steps(rng.randint(0, 2))
    if rng.random() < 0.1:
        body.append(["raise", ""])
    request = rng.choice(["stream" if "generator" in form else "call"] * 2 + ["job"])
    leavings = ["cancel"] * 3 + ["die", "deadline", "stay"]
    if kind in FOLDING_KINDS:
        request, leavings = "job", ["cancel", "cancel", "die", "stay"]
    if request == "call":
        leavings += ["timeout"] * 3
    leaving = rng.choice(leavings)
    can_share_batch = "batch" in form and kind == "RegisteredServer" and request == "call" and leaving != "die"
    has_partner = can_share_batch and rng.random() < 0.6
    has_others = any(step.startswith("shared") for step, _ in body + clean_up) or rng.random() < 0.1
    return {
        "kind": kind,
        "form": form,
        "cancellable": rng.choice([None, None, None, None, True, False]),
        "body": body,
        "finally": clean_up,
        "back_kind": rng.choice(["RegisteredServer"] * 3 + ["ButterflyServer"]),
        "request": request,
        "leaving": leaving,
        "leave_s": rng.randrange(min(6, len(body + clean_up) + 1)) + 0.45,
        "has_others": has_others,
        "has_partner": has_partner,
        "has_middleware": kind not in FOLDING_KINDS and rng.random() < (0.6 if "batch" in form else 0.2),
    }


def generate_timed(rng: random.Random) -> dict:
    """Generate a function whose caller times out during its first step, which would take long."""
    form = rng.choice(["plain", "threaded", "batch", "async", "async", "async", "async limited", "async batch"])
    ways = [*AWAITED_STEPS, *UNRECOGNIZED_STEPS] if form.startswith("async") else ["call", "pool"]

    def long_step() -> list[str]:
        return [rng.choice([*ways, "loop"]), rng.choice(["polling_long", "polling_long", "slow", "missing"])]

    return TIMED | {
        "kind": rng.choice(["RegisteredServer", "RegisteredServer", "ButterflyServer"]),
        "form": form,
        "cancellable": rng.choice([None, None, None, True]),
        "body": [long_step(), ["call", "plain"]],
        "finally": rng.choice([[], [["call", "plain"]], [["loop", ""]], [["call", "missing"]]]),
        "has_middleware": rng.random() < 0.2,
    }


def generate_job(rng: random.Random) -> dict:
    kind = rng.choice(
        ["RegisteredServer", "ButterflyServer", "ScatterGatherServer", "SinkServer", *["ReduceServer"] * 4]
    )
    forms = ["plain", "child", "async", "generator", "batch", "threaded", "retried"]
    payloads = [str(number) for number in range(1, rng.randint(2, 7))]
    for bad in rng.sample(["text", "-1", "-2"], rng.randint(1, 2)):
        payloads.insert(rng.randint(0, len(payloads)), bad)
    return {
        "kind": kind,
        "form": rng.choice(forms[:2] if kind == "ReduceServer" else forms),
        "payloads": payloads,
        "checked_in": rng.choice(["key", "work", "work"]),
        "is_split": rng.random() < 0.3,
        "at_most_once": rng.random() < 0.25 and kind != "ReduceServer",
    }


def run(tree: Path, programs: list[dict]) -> list[dict]:
    """Run the programs on the package `palm` of this folder, and return what each did."""
    done = subprocess.run(
        [sys.executable, "-P", Path(__file__).with_name("programs.py")],
        input="\n".join(map(json.dumps, programs)),
        env=os.environ | {"PYTHONPATH": str(tree), "PYTHONHASHSEED": "0"},
        capture_output=True,
        text=True,
    )
    lines = done.stdout.splitlines()
    assert len(lines) == len(programs), f"{tree} failed on {json.dumps(programs[len(lines)])}:\n{done.stderr[-3000:]}"
    return list(map(json.loads, lines))


def reference_for(program: dict) -> tuple[dict, Difference] | None:
    """If the releases may be wrong about this program, return one that shows what they should have done, and why."""
    if "body" not in program:
        return None
    reference, difference = program, None
    if program["form"] == "async batch" and program["has_middleware"]:
        reference, difference = program | {"has_middleware": False}, accepted.POLLING_STOPS
    if program["has_partner"]:
        return reference | {"leaving": "stay"}, accepted.BATCH_SERVES_ALL
    if program["leaving"] == "timeout":  # these programs are short; `judge_timed` compares timeouts with timeouts
        return reference | {"leaving": "cancel"}, accepted.TIMEOUT_IS_NO_DEADLINE
    has_poll = any(step == "poll" for step, _ in program["body"] + program["finally"])
    if (program["kind"], program["form"]) == ("ReduceServer", "plain") and has_poll:
        return reference | {"kind": "RegisteredServer"}, accepted.REDUCER_CAN_POLL
    return difference and (reference, difference)


def compare(programs: list[dict], run_folder: Path, judge) -> None:
    references = [reference[0] for reference in map(reference_for, programs) if reference]
    older, newer = (run(tree_of(release, run_folder), programs + references) for release in (OLDER, NEWER))
    corrected = zip(older[len(programs) :], newer[len(programs) :], strict=True)
    failures = []
    for program, old, new, now in zip(programs, older, newer, run(ROOT, programs), strict=False):
        if reference := reference_for(program):
            released, (old, new) = old, next(corrected)
            for outcomes in (old["outcomes"], new["outcomes"]):  # only the first caller's own outcome is as released
                outcomes.pop("first", None)
                outcomes |= {who: outcome for who, outcome in released["outcomes"].items() if who == "first"}
            if released != old:
                reach(reference[1].name)
        if old == new == now:
            continue
        if program.get("cancellable") and now == new:
            reach("cancellable=True does as 0.5.0")
        elif (difference := judge(program, old, new, now)) is not None:
            reach(difference.name)
        else:
            failures.append(f"{json.dumps(program)}\n  0.4.0: {old}\n  0.5.0: {new}\n  now:   {now}")
    assert not failures, f"{len(failures)} of {len(programs)} programs differ:\n" + "\n".join(failures)


def steps_with(effects: set[str], ending: str, program: dict) -> list[str]:
    """Return the steps that had an effect with this ending. An effect reads like "first body2 stopped"."""
    places = [place_of(effect) for effect in effects if effect.endswith(ending)]
    return [program[part][index][0] for part, index in places]


def place_of(effect: str) -> tuple[str, int]:
    place = effect.split()[1].rstrip("ab")
    return place[:-1], int(place[-1])


def is_skipped_by(stop: str, effect: str) -> bool:
    """Return whether the `JobCancelled` of a call that has stopped explains why this effect is missing."""
    (part, index), (stop_part, stop_index) = place_of(effect), place_of(stop)
    if index == stop_index:  # other tasks of the same step must finish
        return part == stop_part and effect.split()[:2] == stop.split()[:2]
    return part == stop_part and index > stop_index


def judge_calls(program: dict, old: dict, new: dict, now: dict) -> Difference | None:
    """Return the accepted difference that explains what the program does now, or None if there is none."""
    if program["cancellable"]:
        return None
    repeated = Counter(now["effects"]) - Counter(set(now["effects"]))
    if now["outcomes"] != old["outcomes"] or repeated - Counter(old["effects"]):
        return None
    before, since, effects = (set(release["effects"]) for release in (old, new, now))
    stopped = {effect for effect in effects - before if effect.endswith("stopped")}
    if program["cancellable"] is None:
        # A program of 0.5.0 that polls must still stop.
        missed = {effect for effect in since - finished(since) if effect.replace("stopped", "done") in effects}
        if set(steps_with(missed, "stopped", program)) & set(AWAITED_STEPS):
            return None
    if effects == before:
        return accepted.FINISHES_WORK
    if stopped:
        is_awaited = set(steps_with(stopped, "stopped", program)) <= set(AWAITED_STEPS)
        if program["cancellable"] is False or not is_awaited:
            return None
        is_explained = all(any(is_skipped_by(stop, lost) for stop in stopped) for lost in before - effects)
        may_be_cut_off = "child" in program["form"] or program["form"] == "async generator"
        return accepted.POLLING_STOPS if finished(since) <= effects and (is_explained or may_be_cut_off) else None
    if "child" in program["form"]:
        return accepted.CHILD_CLEANS_UP if finished(before) <= effects else None
    if program["form"] == "async generator" and finished(since) <= effects:
        return accepted.IDLE_GENERATOR_ENDS
    return None


def finished(effects: set[str]) -> set[str]:
    return {effect for effect in effects if not effect.endswith("stopped")}


def judge_timed(program: dict, old: dict, new: dict, now: dict) -> str:
    """Return what is wrong with a function's behaviour after its caller's timeout, or "" if nothing is."""
    if now["outcomes"] != old["outcomes"]:
        return "the caller's outcome differs"
    extra_s = now["busy_s"] - max(old["busy_s"], new["busy_s"])
    if extra_s > 32 + 11 * bool(program["finally"]):
        return "the worker is busy for too long"
    if extra_s >= 29:
        reach(accepted.ABANDONED_CALLS_END.name)
    before, since, effects = (set(release["effects"]) for release in (old, new, now))
    # The limits end when the function is interrupted, and asyncio does not cancel the tasks of these steps.
    leaves_call_behind = program["cancellable"] and program["body"][0][0] in ("shield", "wait", "as_completed")
    if not leaves_call_behind and not (before & since) - finished(before) <= effects:
        return "a function that polls has not stopped"
    if effects - finished(effects) and program["body"][0][0] in UNRECOGNIZED_STEPS:
        reach(accepted.EVERY_CALL_IS_TOLD.name)
    if program["finally"] == [["call", "plain"]] and "first finally0 got whole" not in effects:
        return "the clean-up is missing"
    return "" if finished(before & since) <= effects else "work that both releases finished is missing"


def judge_job(program: dict, old: dict, new: dict, now: dict) -> Difference | None:
    # Without type hints, which a child process cannot have, the function also raises for "text".
    raising = {"-1", "text"} if program["form"] == "child" else {"-1"}
    if program["kind"] == "ReduceServer" and raising & set(program["payloads"]) and now == new:
        return accepted.REDUCER_FAILS_KEY
    is_reducer_poisoned = program["kind"] == "ReduceServer" and "-2" in program["payloads"]
    if is_reducer_poisoned and "-1" in program["payloads"] and program["checked_in"] == "work":
        # Both differences apply: the result is that of 0.4.0, without the total of the key whose function raised.
        odd_total = sum(int(payload) for payload in program["payloads"] if payload in ("1", "3", "5"))
        old = old | {"results": sorted((Counter(old["results"]) - Counter([f"b'{odd_total}'"])).elements())}
    return accepted.POISON_IS_DEAD_LETTERED if is_reducer_poisoned and now == old else None


@pytest.mark.reaches(
    "cancellable=True does as 0.5.0",
    accepted.FINISHES_WORK.name,
    accepted.POLLING_STOPS.name,
    accepted.TIMEOUT_IS_NO_DEADLINE.name,
    accepted.CHILD_CLEANS_UP.name,
    accepted.IDLE_GENERATOR_ENDS.name,
    accepted.REDUCER_CAN_POLL.name,
    accepted.BATCH_SERVES_ALL.name,
)
@pytest.mark.parametrize("seed", SEEDS)
def test_functions_whose_callers_leave_behave_as_released(seed: int, run_folder: Path) -> None:
    rng = random.Random(seed)
    compare(list(thinned(RARE_CALLS + [generate_calls(rng) for _ in range(CALL_PROGRAMS)])), run_folder, judge_calls)


@pytest.mark.reaches(accepted.ABANDONED_CALLS_END.name, accepted.EVERY_CALL_IS_TOLD.name)
@pytest.mark.parametrize("seed", SEEDS)
def test_worker_is_free_soon_after_its_callers_timeout(seed: int, run_folder: Path) -> None:
    rng = random.Random(seed)
    programs = list(thinned(RARE_TIMED + [generate_timed(rng) for _ in range(TIMED_PROGRAMS)]))
    runs = [run(tree, programs) for tree in (tree_of(OLDER, run_folder), tree_of(NEWER, run_folder), ROOT)]
    failures = [
        f"{problem}: {json.dumps(program)}\n  0.4.0: {old}\n  0.5.0: {new}\n  now:   {now}"
        for program, old, new, now in zip(programs, *runs, strict=True)
        if (problem := judge_timed(program, old, new, now))
    ]
    assert not failures, f"{len(failures)} of {len(programs)} programs differ:\n" + "\n".join(failures)


@pytest.mark.long
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("release", RECENT)
def test_short_functions_behave_as_in_recent_releases(release: str, seed: int, run_folder: Path) -> None:
    rng = random.Random(seed)
    programs = RARE_CALLS + [generate_calls(rng) for _ in range(CALL_PROGRAMS)]
    for program, latest, now in zip(
        programs, run(tree_of(release, run_folder), programs), run(ROOT, programs), strict=True
    ):
        if program["form"] == "async generator" and release == RECENT[0]:  # see `accepted.WAITING_GENERATOR_CONTINUES`
            assert now["outcomes"] == latest["outcomes"], json.dumps(program)
            assert finished(set(latest["effects"])) <= set(now["effects"]), json.dumps(program)
        else:
            assert now == latest, json.dumps(program)


@pytest.mark.long
@pytest.mark.reaches(accepted.POISON_IS_DEAD_LETTERED.name, accepted.REDUCER_FAILS_KEY.name)
@pytest.mark.parametrize("seed", SEEDS)
def test_jobs_with_bad_and_poison_messages_behave_as_released(seed: int, run_folder: Path) -> None:
    rng = random.Random(seed)
    compare(RARE_JOBS + [generate_job(rng) for _ in range(JOB_PROGRAMS)], run_folder, judge_job)
