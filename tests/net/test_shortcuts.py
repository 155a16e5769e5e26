"""A shortcut may change when a function runs, but never how often, on which thread, in which order or with which error.

Generated servers run in real processes, with all shortcuts off, with all on, and in `nox -s whole` with each on alone.
Every run must match a model that knows no shortcut.
"""

import json
import random
from collections import Counter
from pathlib import Path
from typing import NamedTuple

import pytest

import palm
from palm.errors import HandlerFailed, MessageFailed
from tests.net import shortcuts
from tests.support.cluster import cluster, wait_until
from tests.support.examples import ALL, seeds

PRELUDE = """
import asyncio, sys
from collections.abc import Iterator
sys.path.insert(0, {root!r})
import palm
from tests.net import shortcuts

shortcuts.prepare_server()
shortcuts.HELD = {held!r}

def helper(value):
    return value

class Total(shortcuts.ReducerControls, palm.ReduceServer):
    def key(self, payload):
        if payload == shortcuts.HOLD:
            shortcuts.wait_for_shared_table()
        return b"control" if payload.startswith(b"[") else b"%d" % (int(payload.split()[0]) % 3)

    def generated_join(self, one, other):
        return one + b" " + other

class Work(shortcuts.Controls, palm.RegisteredServer):
    def on_start(self):
        self.count = 0

    def fan(self, payload):
        yield payload
        yield b"%d" % (int(payload) + 1000)
"""
BODIES = {  # each gives the payload's number, or raises ValueError
    "short": ['{give} b"%d" % int(m)'],
    "late attribute": ["self.count += 1", '{give} b"%d" % int(m)'],
    "helper": ['{give} helper(b"%d" % int(m))'],
    "typed": ["{give} int(m)"],
}
OPTIONS = ["", "", "timeout=60", "at_most_once=True", "concurrency=3"]


class Function(NamedTuple):
    name: str
    form: str
    body: str
    options: str

    @property
    def thread(self) -> str:
        return "async" if "async" in self.form else "palm-work-" if "concurrency" in self.options else "main"

    def source(self) -> str:
        give, is_typed = "yield" if "generator" in self.form else "return", self.body == "typed"
        lines = [line.format(give=give) for line in BODIES[self.body]]
        if self.form == "async, waiting":
            lines.insert(0, "await asyncio.sleep(0)")
        hints = f"m: str) -> {'Iterator[int]' if give == 'yield' else 'int'}" if is_typed else "m)"
        if self.form == "batch":
            hints, lines = "ms)", ["return [m if m.isdigit() else ValueError(m) for m in ms]"]
        options = ", ".join(filter(None, [self.options, "batch=8" * (self.form == "batch")]))
        head = [f"@palm.function({options})"] * bool(options)
        head.append(f"{'async ' * ('async' in self.form)}def {self.name}(self, {hints}:")
        return "".join(f"\n    {line}" for line in head + [f"    {line}" for line in lines]) + "\n"


def generate_functions(rng: random.Random) -> list[Function]:
    """Return every body as a plain function without options, and every other form with a random body and option."""
    forms = ["plain", "async", "async, waiting", "generator", "async generator", "batch"]
    shapes = [("plain", body, "") for body in BODIES] + [(form, "helper", "") for form in forms[1:3]]
    shapes += [(form, rng.choice(list(BODIES)[: 3 if "async g" in form else 4]), rng.choice(OPTIONS)) for form in forms]
    return [Function(f"generated_{number}", *shape) for number, shape in enumerate(shapes)]


def generate_payloads(rng: random.Random, count: int) -> list[bytes]:
    return [(b"bad%d" if rng.random() < 0.1 else b"%d") % number for number in range(count)]


def expected_ending(payload: bytes) -> object:
    return [payload] if payload.isdigit() else "ValueError"


def executions(client: palm.Client, function: Function) -> list[tuple]:
    """Return the payload, `self.message.sequence` and thread of each execution, in the order that is promised."""
    calls = client.call("work.take_executions", b"", returns=list)
    each = [
        (text, sequence, thread)
        for texts, sequences, thread in calls
        for text, sequence in zip(texts, sequences, strict=True)
    ]
    return sorted(each, key=lambda one: one[1]) if function.thread == "palm-work-" else each


def check_job(client: palm.Client, function: Function, rng: random.Random, count: int, window: int) -> None:
    payloads = generate_payloads(rng, count)
    job = client.job(payloads, f"work.{function.name}", ordered=True, window=window)
    endings = [one.error.kind if one.error else one.results for one in client.submit(job).outcomes()]
    assert endings == list(map(expected_ending, payloads))
    assert executions(client, function) == [(one.decode(), n, function.thread) for n, one in enumerate(payloads)]


def check_calls(client: palm.Client, function: Function, rng: random.Random) -> None:
    payloads = generate_payloads(rng, 4)
    for payload in payloads:
        try:
            ending = [client.call(f"work.{function.name}", payload)]
        except HandlerFailed as error:
            ending = error.kind
        assert ending == expected_ending(payload)
    seen = executions(client, function)
    assert seen == [(one.decode(), seen[0][1] + n, function.thread) for n, one in enumerate(payloads)]


def check_cancellation(client: palm.Client, function: Function, rng: random.Random, held: Path) -> None:
    """The job is cancelled while a given message is running, and no later one starts."""
    started = [*generate_payloads(rng, rng.randrange(20)), shortcuts.HOLD]
    results = client.map([*started, *generate_payloads(rng, 20)], f"work.{function.name}", errors="skip")
    wait_until(held.exists, 30, lambda: "the message did not start", 0.002)
    held.unlink()
    results.close()
    assert executions(client, function) == [(one.decode(), n, "main") for n, one in enumerate(started)]


def check_reduction(client: palm.Client, rng: random.Random) -> None:
    """Each value is combined exactly once, in order and on the main thread."""
    payloads = [b"bad" if number == 3 else b"%d" % number for number in range(rng.randrange(100, 200))]
    for route in ["total.generated_join"], ["work.fan", "total.generated_join"]:
        values = [int(one) + more for one in payloads if one != b"bad" for more in (0, 1000)[: len(route)]]
        results = list(client.map(payloads, route, errors="yield"))
        assert [one.sequence for one in results if isinstance(one, MessageFailed)] == [3]
        expected = {b" ".join(b"%d" % value for value in values if value % 3 == key) for key in range(3)}
        assert {one for one in results if isinstance(one, bytes)} == expected
        calls = ask_reducer(client, "take_executions", [])
        assert len(calls) == len(values) - 3 and {thread for _, _, thread in calls} == {"main"}


def check_shared_table(client: palm.Client, held: Path) -> None:
    """A batch arrives while the previous one is being reduced, which other jobs cause only by chance."""

    def payloads():
        yield shortcuts.HOLD
        wait_until(held.exists, 30, lambda: "the reduction did not start", 0.002)
        held.unlink()
        yield b"3"

    ask_reducer(client, "switch", ["shared table", shortcuts.LOW_ESTIMATE])
    assert list(client.map(payloads(), "total.generated_join")) == [shortcuts.HOLD + b" 3"]


def ask_reducer(client: palm.Client, function: str, argument: object):
    [answer] = client.map([json.dumps(argument).encode()] * 2, f"total.{function}")
    return json.loads(answer)


@pytest.mark.parametrize("seed", seeds(30))
def test_shortcuts_change_only_when_functions_run(seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    each_alone = [[name] for name in shortcuts.NAMES] if ALL else []
    rng, script, held = random.Random(seed), tmp_path / "generated.py", tmp_path / "held"
    functions = generate_functions(rng)
    prelude = PRELUDE.format(root=str(Path(__file__).parents[2]), held=str(held))
    script.write_text(prelude + "".join(function.source() for function in functions))
    shortcuts.install(monkeypatch.setattr)
    shortcuts.USED.clear()
    with cluster() as real:
        real.serve_classes(script, {"Work": 1, "Total": 1})
        with palm.Client(real.endpoint, timeout=20) as client:
            for names in [[], *each_alone, shortcuts.NAMES]:
                print("switched on:", names)
                shortcuts.switch(names)
                client.call("work.switch", names)
                ask_reducer(client, "switch", names)
                inputs = random.Random(seed)
                for function in functions:
                    print(function)
                    check_job(client, function, inputs, inputs.choice([1, 20, 100]), inputs.choice([3, 1024]))
                    check_calls(client, function, inputs)
                    if function.thread == "main" and function.form != "batch":
                        check_cancellation(client, function, inputs, held)
                # Outcomes are held only if several coroutines start together, which the random jobs may not cause.
                check_job(client, next(one for one in functions if one.form == "async"), inputs, 100, 1024)
                check_reduction(client, inputs)
            check_shared_table(client, held)
            used = shortcuts.USED + Counter(client.call("work.switch", [], returns=dict))
            used += Counter(ask_reducer(client, "switch", []))
    assert set(used) == set(shortcuts.NAMES)
