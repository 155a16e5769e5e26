"""With no option, the replay of a dead letter repeats no stage that has succeeded, and drops no work."""

from __future__ import annotations

import os
import tempfile
from pathlib import Path

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

import palm
from palm import ButterflyServer, DeadLettered, RegisteredServer, ScatterGatherServer, SinkServer, SourceServer
from palm.client.dead_letter_replay import plan_replays
from palm.core.message import StageInput
from palm.core.route import RouteText
from palm.messaging.dead_letters.file_store import DeadLetter, DeadLetterStore
from palm.messaging.dead_letters.journal_store import JournalDeadLetterStore
from palm.testing import Simulation, simulate
from tests.server.test_poison import supervised

STATE = "PALM_TEST_STAGES"
"""Names the directory in which stages log their effects, because child processes share no globals."""


def run_stage(message: bytes) -> bytes:
    """Append the stage's index to the message, or crash if this is the stage that is broken."""
    stage, folder = message.count(b"/"), Path(os.environ[STATE])
    if (folder / f"broken-{stage}").exists():
        os._exit(70)
    (folder / f"ran-{stage}").touch()
    return message + b"/%d" % stage


class Plain(RegisteredServer):
    def step(self, message):
        return run_stage(message)

    @palm.function(process=True)
    def child(self, message: bytes) -> bytes:
        return run_stage(message)

    def split(self, message):
        yield message + b"/a"
        yield message + b"/b"


class Crowd(ButterflyServer):
    step, child = Plain.step, Plain.child


class Pieces(ScatterGatherServer):
    step = Plain.step

    def scatter(self, message):
        yield message

    def gather(self, results):
        return results[0]


class Fork(SourceServer):
    step = Plain.step


class Zipped(SinkServer):
    join = "zip"

    def step(self, messages):
        return b"".join(messages)[:1] + b"//"


SERVERS = {"two": (Plain, 2), "crowd": (Crowd, 4), "pieces": (Pieces, 4), "fork": (Fork, 1), "zipped": (Zipped, 1)}
STAGES = ["one.step", "two.step", "one.child", "crowd.step", "crowd.child", "pieces.step"]


def serve(sim: Simulation, route: RouteText) -> None:
    supervised(sim, "one", 1)
    for name, (kind, instances) in SERVERS.items():
        if f"{name}." in str(route):
            sim.serve(kind, name=name, instances=instances)
            supervised(sim, name, instances)


def incident(route: RouteText, broken: int, payload: bytes = b"x", seed: int = 0) -> tuple[list[bytes] | str, set[int]]:
    """Make a dead letter, fix its stage and replay it. Return the results or the refusal, and the stages that ran."""
    with tempfile.TemporaryDirectory() as name, pytest.MonkeyPatch.context() as patch:
        folder, store = Path(name), DeadLetterStore(name, "palm")
        patch.setenv(STATE, name)
        (folder / f"broken-{broken}").touch()
        with simulate(Plain, name="one", seed=seed) as sim:
            serve(sim, route)
            client = sim.client(timeout=300)
            client._core._dead_letter_store = client._core.caller._dead_letter_store = store  # it has none by default
            with pytest.raises(DeadLettered):
                list(client.map([payload], route)) if seed % 2 else client.call(route, payload)
            for mark in [*folder.glob("ran-*"), *folder.glob("broken-*")]:
                mark.unlink()
            [stored] = store.all()
            assert (stored.letter.route, stored.letter.payload) == (route, payload)
            replays, refusals = plan_replays(store, [stored], resume=True)
            results = [result for replay in replays for result in client.map([replay.payload], replay.route)]
            ran = {int(mark.name.removeprefix("ran-")) for mark in folder.glob("ran-*")}
        return str(refusals[stored.id]) if refusals else results, ran


@given(st.lists(st.sampled_from(STAGES), min_size=1, max_size=4), st.integers(0, 3), st.integers(0, 99))
@example(["one.step", "one.step", "one.step"], 1, 0)
@example(["two.step", "two.step"], 0, 1)
@example(["one.child", "two.step"], 0, 1)
@example(["one.step", "one.child", "one.step"], 1, 1)
@example(["one.step", "crowd.step"], 1, 0)
@example(["one.step", "crowd.child"], 1, 0)
@example(["one.step", "pieces.step", "one.step"], 1, 1)
@settings(max_examples=max(3, settings().max_examples // 10))
def test_replay_runs_exactly_the_unfinished_stages(route: list[str], broken: int, seed: int) -> None:
    """This holds whichever process crashes: an instance, a leader's worker or a child process."""
    broken %= len(route)
    result = b"x" + b"".join(b"/%d" % stage for stage in range(len(route)))
    assert incident(route, broken, seed=seed) == ([result], set(range(broken, len(route))))


def test_replay_resumes_after_branches() -> None:
    route = [
        "fork.step",
        [["one.step"], ["two.step"]],
        "zipped.step",
        "one.child",
        "fork.step",
        [["two.step"], ["one.step"]],
    ]
    assert incident(route, 2, seed=1) == ([b"x///2/3/4"] * 2, {2, 3, 4})


@pytest.mark.parametrize(("stage", "size"), [("two.step", 14 << 20), ("one.child", 20 << 20)])
def test_large_input_is_kept(stage: str, size: int) -> None:
    assert incident(["one.step", stage], 1, b"x" * size)[1] == {1}


@pytest.mark.parametrize(
    ("route", "size"),
    [
        (["one.split", "two.step"], 1),
        (["one.split", "one.child"], 1),
        (["fork.step", [["two.step"], ["one.child"]]], 1),
        (["one.step", "two.step"], 17 << 20),
    ],
)
def test_letter_without_its_whole_input_is_refused(route: RouteText, size: int) -> None:
    """A replay of one part would drop the others."""
    refusal, ran = incident(route, 1, b"x" * size, seed=1)
    assert "`palm dlq replay 1 --no-resume --dlq " in refusal and not ran


@pytest.mark.parametrize(
    ("route", "evidence", "is_refused"),
    [
        ("a.f", "no answer to 12 attempts", False),
        (["a.f", "b.g"], "3 instances of a died while they had this message: x, y, z", False),
        (["a.f", "b.g"], "function 'f' of server 'a' appears to hold the GIL: instances that ran", False),
        (["a.f", "b.g"], "3 instances of b died while they had this message: x, y, z", True),
        (["a.f", "a.g"], "3 instances of a died while they had this message: x, y, z", True),
        (["a.f", "b.g"], "3 child processes died while they had this message: x, y, z", True),
        (["a.f", "b.g"], "no answer to 12 attempts", True),
    ],
)
def test_old_letter_is_replayed_only_if_it_failed_at_its_first_stage(
    route: RouteText, evidence: str, is_refused: bool, tmp_path: Path
) -> None:
    store = DeadLetterStore(str(tmp_path), "palm")
    store.save("me", 1, [DeadLetter(0, b"x", route, evidence)])
    [stored] = store.all()
    replays, refusals = plan_replays(store, [stored], resume=True)
    assert (replays, list(refusals)) == (([], [1]) if is_refused else ([(stored, route, b"x")], []))
    assert plan_replays(store, [stored], resume=False) == ([(stored, route, b"x")], {})


@pytest.mark.parametrize("kind", ["file", "sqlite", "postgresql"])
def test_inputs_are_kept_as_long_as_their_letters(kind: str, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    """They are not listed, and do not count towards the number of letters."""
    url = request.getfixturevalue("postgres_url") if kind == "postgresql" else str(tmp_path / "j.db")
    arguments = str(tmp_path), "palm"
    store = DeadLetterStore(*arguments, max_letters=2)
    store = store if kind == "file" else JournalDeadLetterStore(url, *arguments, max_letters=2)
    for job in range(3):
        store.save("me", job, [DeadLetter(0, b"x", ["a.f", "b.g"], "")], stage_inputs={0: StageInput(1, b"\0" * job)})
    first, second = letters = store.all()
    assert store.stage_inputs(letters) == {first.id: (1, b"\0"), second.id: (1, b"\0\0")}
    assert store.remove([first.id]) == 1
    assert store.stage_inputs(letters) == {second.id: (1, b"\0\0")}
