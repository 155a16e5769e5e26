"""Settings for all tests, their plugins, and their distribution among pytest-xdist's workers.

Dead letters and the default journal go to temporary folders instead of the user's state directory. Servers do
not save their stores, because many tests share a working directory.
`tests.support.hypothesis_profiles` has the settings of Hypothesis.
"""

from __future__ import annotations

import fcntl
import gc
import inspect
import logging
import os
import re
import shlex
import signal
import sys
import time
from collections.abc import Generator, Iterator
from pathlib import Path
from types import FunctionType, ModuleType

import pytest

from palm.sim.kernel import GC_THRESHOLDS
from palm.sim.user_code import sandbox
from tests.support import few_examples, hypothesis_profiles, rare_states, selections, times, tools
from tests.support.services import (  # noqa: F401  # fixtures
    concurrent_writer,
    kafka_servers,
    pgbouncer_url,
    pgpool_url,
    postgres_server,
    postgres_url,
    redis_url,
    replicated_postgres,
)


def pytest_addoption(pluginmanager: pytest.PytestPluginManager) -> None:
    """Register the plugins here, so that they can add options."""
    for plugin in (few_examples, hypothesis_profiles, rare_states, selections, times, tools):
        pluginmanager.register(plugin)


def pytest_sessionstart() -> None:
    # Reading extra certificates would triple the CPU time that Node takes to start.
    os.environ.pop("NODE_EXTRA_CA_CERTS", None)
    # Background jobs and `nohup` ignore SIGINT and SIGHUP, and so would all child processes.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
        signal.signal(signal.SIGHUP, lambda number, frame: None)  # unlike SIG_IGN, a handler is not inherited by exec


@pytest.fixture(scope="session", autouse=True)
def temporary_state_folders(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(os.environ, "PALM_DLQ", str(tmp_path_factory.mktemp("letters")))
        patch.setitem(os.environ, "XDG_STATE_HOME", str(tmp_path_factory.mktemp("state")))
        patch.setitem(os.environ, "PALM_MEMORY_ONLY", "1")
        patch.delenv("PALM_JOURNAL", raising=False)
        yield


@pytest.fixture(scope="session")
def run_folder(tmp_path_factory: pytest.TempPathFactory, pytestconfig: pytest.Config) -> Path:
    """A temporary folder that all workers of this run share."""
    own = tmp_path_factory.getbasetemp()
    return own.parent if hasattr(pytestconfig, "workerinput") else own


@pytest.fixture(scope="module", autouse=True)
def remove_sandbox() -> Iterator[None]:
    """Undo the patches that a bare `World` leaves behind, so that no file depends on which files ran before it."""
    yield
    if not inspect.isbuiltin(time.time):
        with sandbox.installed():
            pass
    assert inspect.isbuiltin(time.time), "a test in this file left a simulation open"


def log_levels() -> dict[str, int]:
    """Return the levels that are set on the root logger and on PALM's loggers."""
    names = [name for name in list(logging.root.manager.loggerDict) if name.partition(".")[0] == "palm"]
    return {logger.name: logger.level for logger in map(logging.getLogger, ["", *names]) if logger.level}


@pytest.fixture(scope="module", autouse=True)
def unchanged_log_levels() -> Iterator[None]:
    """Fail the file that changes a level, instead of a later one whose `caplog` gets other records as a result."""
    before = log_levels()
    yield
    assert log_levels() == before, "a test in this file did not restore the level of a logger"


_hidden_modules: dict[str, ModuleType] = {}


def hide_test_modules() -> None:
    """Take the test modules out of `sys.modules` until their tests run, unless others use their functions or classes.

    Every simulation patches all of the user's modules that are loaded, and these hundreds would count as the user's.
    """
    modules = {name: module for name, module in sys.modules.items() if re.fullmatch(r"tests\.(.+\.)?test_\w+", name)}
    shared = {
        value.__module__
        for name, module in modules.items()
        for value in vars(module).values()
        if isinstance(value, type | FunctionType) and value.__module__ != name
    }
    _hidden_modules.update({name: sys.modules.pop(name) for name in modules if name not in shared})


@pytest.fixture(scope="module", autouse=True)
def visible_module(request: pytest.FixtureRequest) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        if (name := request.module.__name__) in _hidden_modules:
            patch.setitem(sys.modules, name, _hidden_modules[name])
        yield


def freeze_heap() -> None:
    """Keep the objects that exist now out of later garbage collections, and out of the heap searches of `explore`."""
    if thread_locals := sys.modules.get("palm.sim.user_code.concurrency.thread_locals"):
        thread_locals.separate_thread_locals()  # its later searches will not find these objects
    gc.freeze()


@pytest.fixture(scope="module", autouse=True)
def small_heap() -> Iterator[None]:
    yield
    gc.collect()
    freeze_heap()


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Collect no garbage until the tests are frozen, because each scan of them takes a second.

    The tests then run with the simulator's thresholds. Restoring Python's after a simulation would start a collection
    while the simulation is still referenced, and each older generation would scan it again.
    """
    gc.disable()
    try:
        return (yield)
    finally:
        hide_test_modules()
        freeze_heap()
        gc.set_threshold(*GC_THRESHOLDS)
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, object, object]:
    """Let one worker at a time import a file. In a new checkout, all would compile it and its libraries at once."""
    if not (isinstance(collector, pytest.Module) and hasattr(collector.config, "workerinput")):
        return (yield)
    with collector.path.open() as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem() -> Generator[None, object, object]:
    """Mark the cases of a test as `long` unless its `sample` mark names them."""
    cases = yield
    if isinstance(cases, list) and cases and (sample := cases[0].get_closest_marker("sample")):
        by_id = {case.callspec.id: case for case in cases}
        assert set(sample.args) <= by_id.keys(), f"CI's sample {sample.args} is not among the cases {list(by_id)}"
        for name in by_id.keys() - sample.args:
            by_id[name].add_marker(pytest.mark.long)
    return cases


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: object) -> object:
    from tests.support.scheduling import Scheduling

    config.option.loadscopereorder = False
    return Scheduling(config, log)


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> Generator[None, object, object]:
    result = yield
    if hasattr(config, "workerinput"):
        from tests.support.scheduling import start_order

        items.sort(key=lambda item: start_order(item.nodeid))
    return result


@pytest.hookimpl(wrapper=True)
def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> Generator[None, object, object]:
    if terminalreporter.verbosity < 1:
        hide_simulator_notes(terminalreporter.getreports("passed"))
    result = yield
    report_how_to_repeat(terminalreporter)
    return result


def hide_simulator_notes(reports: list[pytest.TestReport]) -> None:
    """Keep PALM's plugin from printing a line for each test that explores faults or leaves an instance idle."""
    for report in reports:
        vars(report).pop("palm_coverage", None)
        vars(report).pop("palm_warnings", None)


def report_how_to_repeat(terminalreporter: pytest.TerminalReporter) -> None:
    """Print a command for each test that failed with a seed other than CI's."""
    seed = terminalreporter.config.getoption("hypothesis_seed", None)
    sizes = [f"{name}={os.environ[name]}" for name in ("PALM_ALL_EXAMPLES", "PALM_SYSTEM_CASES") if name in os.environ]
    for report in terminalreporter.getreports("failed") if seed is not None else ():
        command = shlex.join([*sizes, "pytest", f"--hypothesis-seed={seed}", "--timeout=0", report.nodeid])
        terminalreporter.write_line(f"to repeat: {command}")
