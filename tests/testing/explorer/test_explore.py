"""What `explore` injects, what it counts as a failure, and what it resets between runs."""

from __future__ import annotations

import asyncio
import os
import re
import time
import warnings
from collections.abc import Callable
from typing import Any

import pytest

import palm
from palm import MessageFailed, RegisteredServer
from palm.core.release import RELEASE
from palm.errors import BadRequest, HarnessError
from palm.testing import Simulation, WeakTestWarning, explore
from palm.testing.explorer.exploration import MIN_RUNS
from palm.testing.explorer.session import Session
from palm.testing.injection.plan import Plan, Point

SEEN_BY_PROCESS: list[str] = []


class Work(RegisteredServer):
    def __init__(self) -> None:
        self.stock = 1

    def echo(self, text: str) -> str:
        return text

    def note(self, text: str) -> str:
        self.store.append(text.encode(), "notes")
        return text

    def tolerate_one_repeat(self, text: str) -> int:
        return self.store.append(b"x", text)

    def remember(self, text: str) -> int:
        SEEN_BY_PROCESS.append(text)
        return len(SEEN_BY_PROCESS)

    def wait_for_lock(self, text: str) -> str:
        while self.store.get("lock"):
            time.sleep(5)
        self.store.put("lock", b"held")
        self.store.delete("lock")
        return text

    def ask(self, text: str) -> str:
        try:
            return self.call("other.note", text, returns=str, timeout=2)
        except palm.WaitTimeout:
            return "failed"

    async def take(self, _: str) -> bool:
        has_stock = self.stock > 0
        await asyncio.sleep(0)
        self.stock -= has_stock
        return has_stock

    @palm.function(timeout=1)
    def hurry(self, text: str) -> str:
        return self.note(text)


class WorkWithChild(Work):
    @palm.function(process=True)
    def in_child(self, text: str) -> str:
        return self.note(text)


def failure_of(test: Callable[..., Any], **options: Any) -> str:
    with pytest.raises(Exception) as caught:
        explore(budget_s=60, **options)(test)()
    return "\n".join([str(caught.value), *getattr(caught.value, "__notes__", ())])


def notes_once(sim: Simulation, function: str = "note") -> None:
    sim.serve(WorkWithChild, name="work", functions=[function])
    client = sim.client()
    client.call(f"work.{function}", "a")
    assert client.store("work").get("notes") == b"a"


@pytest.mark.parametrize("function", ["note", "in_child"])
def test_a_failure_names_the_payload_the_line_and_the_steps(function: str) -> None:
    text = failure_of(lambda sim: notes_once(sim, function))
    assert re.search(
        r"`work\[0\]` was killed while it handled `a`: after \S*test_explore.py:\d+ \(`self.store.app", text
    )
    assert "`a` ran twice" in text and text.count("store.append notes a") == 2


def test_the_replay_fails_in_the_same_way_after_one_faulty_run(monkeypatch: pytest.MonkeyPatch) -> None:
    found, runs = failure_of(notes_once), []
    monkeypatch.setenv("PALM_REPLAY", re.findall(r"PALM_REPLAY=(\S+)", found)[0])
    assert failure_of(lambda sim: runs.append(sim) or notes_once(sim)) == found
    assert len(runs) == 2  # the run without faults is the reference for the explanation


def test_a_paused_instance_finishes_before_the_assertion() -> None:
    def test(sim: Simulation) -> None:
        sim.serve(Work, name="work", instances=2)
        client = sim.client()
        client.call("work.note", "a")
        assert client.store("work").get("notes") == b"a"

    assert "was paused for 8 s" in failure_of(test, faults=["pause"])


def test_two_faults_are_combined() -> None:
    def test(sim: Simulation) -> None:
        sim.serve(Work, name="work", functions=["tolerate_one_repeat"])
        assert sim.client().call("work.tolerate_one_repeat", "a", returns=int) < 3

    assert "`a` ran 3 times" in failure_of(test, faults=["duplicate"])


def test_an_await_is_a_point_at_which_others_overtake() -> None:
    def test(sim: Simulation) -> None:
        def slowly() -> Any:
            yield "ann"
            time.sleep(0.1)
            yield "bob"

        sim.serve(Work, name="work")
        assert sum(sim.client().map(slowly(), "work.take", returns=bool)) == 1

    assert re.search(r"`bob` started while `ann` on `work\[0\]` was waiting at", failure_of(test, faults=["delay"]))


def test_the_reply_to_a_call_can_be_lost() -> None:
    def test(sim: Simulation) -> None:
        sim.serve(Work, name="work")
        sim.serve(Work, name="other")
        assert sim.client().call("work.ask", "a") == b"a"

    assert "was executed, but its reply was lost" in failure_of(test, faults=["lose-reply"])


def test_a_function_that_never_ends_is_a_failure() -> None:
    def test(sim: Simulation) -> None:
        sim.serve(Work, name="work")
        list(sim.client().map(["a"], "work.wait_for_lock"))

    text = failure_of(test, faults=["kill"])
    assert re.search(r"wait_for_lock has been running for \d+ simulated seconds with `a`", text)


def test_a_fault_that_reaches_the_caller_is_not_a_failure(capsys: pytest.CaptureFixture[str]) -> None:
    @explore(budget_s=60, pairs=False, faults=["pause", "duplicate"])
    def test(sim: Simulation) -> None:
        sim.serve(Work, name="work", functions=["echo", "hurry"])
        client = sim.client()
        client.call("work.echo", "a", timeout=0.5)
        client.call("work.echo", "b", deadline=0.5)
        list(client.submit(client.job(["c"], "work.echo", at_most_once=True)))
        client.call("work.hurry", "d")

    test()
    summary = capsys.readouterr().out
    found = re.search(r"covered (\d+) of \1 fault points.* the fault reached the caller as (.*)", summary)
    assert found, summary
    assert set(found[2].split(", ")) == {"WaitTimeout", "DeadlineExpired", "FateUnknown", "TimeoutError"}


def test_an_error_without_faults_is_a_failure() -> None:
    def test(sim: Simulation) -> None:
        sim.serve(Work, name="work")
        sim.client().call("work.echo", b"\xff")

    with pytest.raises(MessageFailed, match="injected no fault"):
        explore(test)()


def test_each_run_starts_with_fresh_state(tmp_path: Any) -> None:
    """This covers the environment, each process's globals, and files that servers wrote."""

    class Writer(RegisteredServer):
        def write(self, _: str) -> int:
            with open(tmp_path / "log", "a") as file:
                return file.tell() + file.write("x")

    @explore(budget_s=0.01, faults=["delay"])
    def test(sim: Simulation) -> None:
        assert "EXPLORED" not in os.environ
        os.environ["EXPLORED"] = "yes"
        for name, server in (("one", Work), ("two", Work), ("writer", Writer)):
            sim.serve(server, name=name)
        client = sim.client()
        assert [client.call(route, "a") for route in ("one.remember", "two.remember", "writer.write")] == [b"1"] * 3

    test()
    assert "EXPLORED" not in os.environ


def test_state_that_survives_a_run_is_named_as_the_cause() -> None:
    runs = []

    def test(sim: Simulation) -> None:
        sim.serve(Work, name="work")
        runs.append(sim.client().call("work.echo", "a"))
        assert len(runs) == 1

    with pytest.raises(HarnessError, match="something survives from one run to the next"):
        explore(test)()


def test_an_async_test_is_explored() -> None:
    async def test(sim: Simulation) -> None:
        sim.serve(Work, name="work")
        client = sim.async_client()
        await client.call("work.note", "a")
        assert await client.store("work").get("notes") == b"a"

    assert "`a` ran twice" in failure_of(test)


@pytest.mark.parametrize(
    ("use", "options", "warning"),
    [
        (lambda sim: None, {}, "no server function ran"),
        (lambda sim: sim.client().call("work.echo", "a"), {"faults": []}, "no fault touched a message"),
        (
            lambda sim: sim.serve(Work, name="idle") and sim.client().call("work.echo", "a"),
            {},
            r"idle\[0\] got no work",
        ),
        (lambda sim: sim.upgrade("work", Work) and sim.client().call("work.echo", "a"), {}, "never both handled"),
    ],
)
def test_a_test_that_proves_little_gets_a_warning(use: Any, options: dict[str, Any], warning: str) -> None:
    with pytest.warns(WeakTestWarning, match=warning):
        explore(budget_s=0.01, **options)(lambda sim: sim.serve(Work, name="work") and use(sim))()


@pytest.mark.sample("0-0-100-3", "0-100-0-9")
@pytest.mark.parametrize(
    ("first_run_s", "fixtures_s", "body_s", "points_tried"), [(100, 0, 0, 9), (0, 100, 0, 9), (0, 0, 100, MIN_RUNS)]
)
def test_set_up_does_not_use_up_the_budget(
    first_run_s: int, fixtures_s: int, body_s: int, points_tried: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    costs: list[int] = []
    monkeypatch.setattr(time, "process_time", lambda: sum(costs))

    class SlowSession(Session):
        def fixtures(self, sim: Simulation) -> Any:
            costs.append(fixtures_s + first_run_s * (not costs))
            return super().fixtures(sim)

    def test(sim: Simulation) -> None:
        costs.append(body_s)
        sim.serve(ManyLines, name="w")
        sim.client().call("w.write", "a")

    monkeypatch.setattr(Session, "current", session := SlowSession())
    with warnings.catch_warnings(action="ignore", category=WeakTestWarning):
        explore(faults=["kill"], pairs=False)(test)()
    assert session.exploration is not None and session.exploration.coverage.points_tried == points_tried


class ManyLines(RegisteredServer):
    def write(self, text: str) -> str:
        self.store.put("a", b"")
        self.store.put("b", b"")
        self.store.put("c", b"")
        self.store.put("d", b"")
        return text


def test_a_pass_names_the_source_lines_that_got_no_fault() -> None:
    with pytest.warns(WeakTestWarning, match=r"2 of 5 source lines got no fault \(\S*test_explore.py:\d+, "):
        explore(budget_s=1e-6)(lambda sim: sim.serve(ManyLines, name="w") and sim.client().call("w.write", "a"))()


@pytest.mark.long
def test_faults_that_a_later_run_does_not_reach_are_not_counted(capsys: pytest.CaptureFixture[str]) -> None:
    runs = []

    def test(sim: Simulation) -> None:
        sim.serve(Work, name="work")
        runs.append(sim.client().call("work.echo" if runs else "work.note", "a"))

    with pytest.warns(WeakTestWarning) as caught:
        explore(pairs=False, faults=["pause"])(test)()
    tried, points = map(int, re.findall(r"covered (\d+) of (\d+)", capsys.readouterr().out)[0])
    assert "a run differed before its fault" in str(caught[0].message) and "got no fault" in str(caught[1].message)
    assert tried < points and "2 of 3 source lines" in str(caught[1].message)


def test_wrong_options_are_refused() -> None:
    with pytest.raises(BadRequest, match="did you mean 'kill'"):
        explore(faults=["kil"])
    with pytest.raises(BadRequest, match="must be above 0"):
        explore(budget_s=0)
    with pytest.raises(BadRequest, match="is not a valid replay token"):
        Plan.parse("0/explode")


@pytest.mark.parametrize("token", ["0", "0/kill-after:store:1", "0/kill-after:store:1@AEEA", "0/v0.1.0", "0/v99.0.0"])
def test_token_of_another_release_is_refused_before_any_run(token: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PALM_REPLAY", token)
    runs: list[Simulation] = []
    with pytest.raises(BadRequest, match=f"a different run in PALM {RELEASE}: run the test without the token"):
        explore(lambda sim: runs.append(sim))()
    assert not runs


def test_plan_round_trips_through_text() -> None:
    plan = Plan(7, (Point("lose-reply", "before", "http", 3, 8000), Point("kill", "after", "sqlite", 12)))
    assert Plan.parse(str(plan)) == plan
