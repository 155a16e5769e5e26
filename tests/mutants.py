"""A pytest plugin that finds mutations of PALM that no test detects. Run it with `nox -s mutants`.

It first runs all tests to see which functions each one calls. It then forks a process per mutant, which runs the tests
that call the mutated function until one fails. Tests that killed the most mutants in the same file go first, and then
the quickest.
"""

from __future__ import annotations

import ast
import os
import pickle
import resource
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from random import Random
from types import CodeType, FunctionType
from typing import Any

import pytest
from _pytest.runner import runtestprotocol

from palm.lab.mutation import Function, mutant

ROOT = Path(__file__).parents[1]
CPU_S = 3
"""A mutant that takes this much longer than its tests normally do is in an endless loop, and counts as detected."""
NO_FAILING_TEST = -1
"""The index of the failing test when no test fails."""
SWAPS: dict[type[ast.AST], type[ast.AST]] = {
    ast.Lt: ast.LtE,
    ast.LtE: ast.Lt,
    ast.Gt: ast.GtE,
    ast.GtE: ast.Gt,
    ast.Eq: ast.NotEq,
    ast.NotEq: ast.Eq,
    ast.And: ast.Or,
    ast.Or: ast.And,
    ast.Add: ast.Sub,
    ast.Sub: ast.Add,
    ast.In: ast.NotIn,
    ast.NotIn: ast.In,
}
Change = Callable[[Function], None]
"""A mutation, whose docstring describes the change."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--mutants", type=int, default=1, help="how many in each file")
    parser.addoption("--mutant-seed", type=int, default=0, help="which ones")
    parser.addoption("--mutate", default="palm/core,palm/runtime", help="files or folders, with commas")


@pytest.hookimpl(tryfirst=True)
def pytest_runtestloop(session: pytest.Session) -> bool:
    option = session.config.option
    random = Random(option.mutant_seed)
    profile = _in_child(lambda: [_profiled(item) for item in session.items], resource.RLIM_INFINITY)
    tried = missed = 0
    for name in option.mutate.split(","):
        for path in sorted((ROOT / name).rglob("*.py")) or [ROOT / name]:
            noticed = Counter[int | None]()  # mutants detected by each test
            found = list(_changes(path))
            for function_key, line, change in random.sample(found, min(option.mutants, len(found))):
                function, code = mutant(function_key, change)
                location = code.co_filename, code.co_firstlineno
                callers = [number for number, (_, called) in enumerate(profile) if location in called]
                callers.sort(key=lambda number: (-noticed[number], profile[number][0]))
                tests = {number: session.items[number] for number in callers}
                most_s = CPU_S + round(sum(profile[number][0] for number in callers))
                by = _in_child(partial(_first_to_fail, function, code, tests), most_s)
                noticed[by] += 1
                survived = by == NO_FAILING_TEST
                tried, missed = tried + 1, missed + survived
                verdict = "MISSED " if survived else "noticed"
                _report(f"{verdict} {path.relative_to(ROOT)}:{line} {change.__doc__} ({len(tests)} tests)")
    _report(f"{tried} mutants, {missed} missed")
    session.testsfailed = missed
    return True


def _profiled(item: pytest.Item) -> tuple[float, set[tuple[str, int]]]:
    """Return the test's CPU time, and the functions that it calls by file and first line (none if it fails)."""
    called: set[CodeType] = set()
    begin = time.process_time()
    for module in (sys, threading):  # named jobs and connectors work on threads of their own
        module.setprofile(lambda frame, event, _: called.add(frame.f_code))
    passes = _passes(item)
    for module in (sys, threading):
        module.setprofile(None)
    return time.process_time() - begin, {(one.co_filename, one.co_firstlineno) for one in [*called] if passes}


def _first_to_fail(function: FunctionType, code: CodeType, tests: dict[int, pytest.Item]) -> int:
    function.__code__ = code
    return next((number for number, item in tests.items() if not _passes(item)), NO_FAILING_TEST)


def _passes(item: pytest.Item) -> bool:
    reports = runtestprotocol(item, log=False, nextitem=None)
    return not any(report.failed for report in reports)


def _in_child(work: Callable[[], Any], cpu_s: int) -> Any:
    """Run `work` in a forked process and return its result, or None if the process died or took too long."""
    reader, writer = os.pipe()
    child = os.fork()
    if not child:
        for output in (1, 2):
            os.dup2(os.open(os.devnull, os.O_WRONLY), output)
        resource.setrlimit(resource.RLIMIT_CPU, (cpu_s, cpu_s))
        try:
            with open(writer, "wb") as file:
                pickle.dump(work(), file)
        finally:
            os._exit(0)
    os.close(writer)
    with open(reader, "rb") as file:
        reply = file.read()
    os.waitpid(child, 0)
    return pickle.loads(reply) if reply else None


def _report(line: str) -> None:
    os.write(1, f"{line}\n".encode())


def _changes(path: Path) -> Iterator[tuple[str, int, Change]]:
    """Yield the function, line and change of each possible mutation."""
    module = ".".join(path.relative_to(ROOT).with_suffix("").parts)
    tree = ast.parse(path.read_text())
    owners = [("", tree), *((f"{node.name}.", node) for node in tree.body if isinstance(node, ast.ClassDef))]
    for owner, body in owners:
        for function in body.body:
            if isinstance(function, Function):
                # Skip assertions, because a weaker assertion still holds.
                asserted = {part for one in ast.walk(function) if isinstance(one, ast.Assert) for part in ast.walk(one)}
                for number, node in enumerate(ast.walk(function)):
                    if node not in asserted and (changed := _changed(node)) is not None:
                        yield f"{module}:{owner}{function.name}", getattr(node, "lineno", 0), _at(number, *changed)


def _changed(node: ast.AST) -> tuple[Callable[[Any], None], str] | None:
    """Return a mutation of the node and its description, or None."""
    if isinstance(node, ast.Compare) and type(node.ops[0]) in SWAPS:
        return lambda one: one.ops.__setitem__(0, SWAPS[type(one.ops[0])]()), f"the opposite of {ast.unparse(node)}"
    if isinstance(node, ast.BoolOp | ast.BinOp) and type(node.op) in SWAPS:
        return lambda one: setattr(one, "op", SWAPS[type(one.op)]()), f"another operator in {ast.unparse(node)}"
    if isinstance(node, ast.If | ast.IfExp):
        return lambda one: setattr(one, "test", ast.Constant(False)), f"never {ast.unparse(node.test)}"
    if isinstance(node, ast.Expr) and isinstance(node.value, ast.Call):
        return lambda one: setattr(one, "value", ast.Constant(None)), f"without {ast.unparse(node)}"
    return None


def _at(number: int, change: Callable[[Any], None], description: str) -> Change:
    def mutate(function: Function) -> None:
        change(list(ast.walk(function))[number])

    mutate.__doc__ = description
    return mutate
