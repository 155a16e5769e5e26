"""`palm run --preload` reseeds exactly those generators whose numbers would differ between workers without it."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from typing import Any

import pytest

from tests.process.test_preload import App, app

__all__ = ["app"]  # a fixture

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="--preload needs Linux")

ALGORITHMS = ("PCG64", "PCG64DXSM", "Philox", "MT19937", "SFC64")
MAKERS = (
    "random.Random({})",
    "Unhashable({})",
    "drawn(random.Random({}))",
    "copy.deepcopy(random.Random({}))",
    "changed(random.Random(1), lambda one: one.seed({}))",
    "changed(random.Random(), lambda one: one.seed({}))",
    "changed(random.Random(), lambda one: one.setstate(random.Random({}).getstate()))",
    "default_rng({})",
    "default_rng({}).spawn(2)[1]",
    "copy.deepcopy(drawn(default_rng({})))",
    "Spawner(default_rng({}))",
    "Spawner(SeedSequence({}))",
    "Generator(PCG64({}).jumped())",
    "Generator(Philox({}).jumped())",
    "changed(default_rng(), lambda one: setattr(one.bit_generator, 'state', PCG64({}).state))",
    "Normal(RandomState({}))",
    "changed(RandomState({}), lambda one: one.random(3_000_000))",
    *(f"drawn(Generator({name}({{}})))" for name in ALGORITHMS),
)
SEEDS = ("None", "0", "42")
CASES = [maker.format(seed) for maker in MAKERS for seed in SEEDS] + [f"default_rng({(1 << 127) + 12345})"]

PROGRAM = """
import copy, json, os, sys
from palm.process.preload import seeds
from palm.process.preload.heap import Heap
seeds.watch_seeds()
from numpy.random import *
import random

class Unhashable(random.Random):
    __hash__ = None

class Spawner:
    def __init__(self, parent):
        self.random = lambda: default_rng(parent.spawn(1)[0]).random()

class Normal:
    def __init__(self, state):
        self.random = state.standard_normal
        self.random()  # this caches the next one

def changed(generator, change):
    change(generator)
    return generator

def drawn(generator):
    return changed(generator, lambda one: [one.random() for _ in range(1000)])

cases = json.loads(sys.argv[1])
generators, references = ([eval(case) for case in cases] for _ in range(2))
results = [[one.random() for one in references]]
is_traced = seeds.prepare_reseeding(Heap())
for _ in range(2):
    reader, writer = os.pipe()
    if not os.fork():
        os.write(writer, json.dumps([one.random() for one in generators]).encode())
        os._exit(0)
    os.close(writer)
    results.append(json.load(open(reader)))
print(json.dumps([is_traced, dict(zip(cases, zip(*results)))]))
"""


def fork_twice(cases: list[str]) -> Any:
    """Return whether all seeds were traced, and each case's first number without a fork and in two forks."""
    return json.loads(subprocess.check_output([sys.executable, "-c", PROGRAM, json.dumps(cases)]))


def test_only_generators_that_the_system_has_seeded_get_new_seeds() -> None:
    is_traced, numbers = fork_twice(CASES)
    assert is_traced
    assert {case: len(set(numbers[case])) for case in CASES} == {case: 3 if "None" in case else 1 for case in CASES}


def test_state_of_unknown_origin_rules_out_preloading() -> None:
    is_traced, _ = fork_twice(["Generator(MT19937().jumped())"])
    assert not is_traced


EARLY = """
import os, random
from numpy.random import default_rng
GENERATORS = [random.Random(), default_rng(), random.Random(7), default_rng(7), random.Random()]
os.register_at_fork(after_in_child=lambda: GENERATORS[-1].seed(7))
"""


@pytest.mark.parametrize("form", ["palm run", "script", "script with -E"])
def test_generators_from_before_the_import_of_palm_are_covered(
    app: App, form: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    (app.folder / "sitecustomize.py").write_text("import builtins; builtins.CUSTOMIZED = True")
    paths = os.pathsep.join([str(app.folder), *sys.path])
    monkeypatch.setenv("PYTHONPATH", paths)
    app.write("[*(one.random() for one in GENERATORS), os.environ['PYTHONPATH'], 'CUSTOMIZED' in dir(__builtins__)]")
    app.file.write_text(f"import sys; sys.path[:0] = {sys.path}{EARLY}{app.file.read_text()}")
    if form == "palm run":
        app.start()
    else:
        script, *arguments = *["-E"] * form.endswith("-E"), str(app.file), "run", "--workers", "2", "--preload"
        app.running = app.cluster.start(*arguments, script=script, fresh=True)
    first, second = app.reports()
    assert [one == other for one, other in zip(first[:4], second[:4], strict=True)] == [False, False, True, True]
    if form.endswith("-E"):
        assert "whose seed cannot be traced" in app.running.output
    else:
        assert first[4] == second[4] == first[2] and first[5].endswith(paths) and "startup" not in first[5]
        assert first[6] and not set(app.workers()) & set(app.imports())


TORCH = """
import os, sys, types
from palm.process.preload import seeds
from palm.process.preload.heap import Heap

generator = types.SimpleNamespace(initial_seed=lambda: int(sys.argv[1]), seed=lambda: os.write(1, b"reseeded"))
sys.modules["torch"] = types.SimpleNamespace(default_generator=generator)  # the real one is not a dependency
seeds.prepare_reseeding(Heap())
os.fork() and os.wait()
"""


@pytest.mark.parametrize(("seed", "expected"), [(42, b""), (14_695_981_039_346_656_037, b"reseeded")])
def test_pytorch_keeps_only_a_seed_that_a_program_would_choose(seed: int, expected: bytes) -> None:
    assert subprocess.check_output([sys.executable, "-c", TORCH, str(seed)]) == expected
