"""The pytest plugin that is installed with PALM.

The plugin connects `palm.testing.explore` to pytest, provides the fixtures `sim` and `palm_sim`, and explains failed
tests that used the simulator. The plugin also collects scenario files from the folders listed in the ini option
`palm_scenarios`. It creates one test for each seed that a scenario file specifies. Failure reports and minimized
scenarios are written to `scenarios/found` below pytest's root directory.

Once PALM is installed, pytest loads this plugin even for projects that do not use PALM. The plugin therefore imports
the rest of PALM only when a test needs it. If pytest is too old for the plugin, only those tests fail.
"""

from __future__ import annotations

import inspect
import os
import re
import shlex
import sys
import time
from contextlib import AbstractContextManager, contextmanager, nullcontext, redirect_stderr, redirect_stdout
from functools import partial
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any, Callable, Generator, Iterable, Iterator

import pluggy
import pytest

if TYPE_CHECKING:
    from palm.scenario.run.simulation import Result
    from palm.scenario.scenario import Scenario
    from palm.testing.explorer.pytest_session import PytestSession
    from palm.testing.notes import Output
    from palm.testing.recorder import Recording
    from palm.testing.simulate import Simulation

_SCENARIO = re.compile(r"^palm:\s*scenario/", re.MULTILINE)
_HEAD_CHARS = 4096
"""How many characters at the start of a YAML file are searched to decide whether it is a scenario."""

SHRINK_S = 60
FOUND = "found"
MAX_WARNINGS_SHOWN = 10

LOADED_AT = time.time()
"""When the tests began. A file that is older was not created by them, nor by a `conftest.py`."""

OUTPUT_PATHS: set[str] = set()
"""The files of pytest's output and errors. Other processes may write to them, as with `pytest -n 2 >out.txt 2>&1`."""

_IS_SUPPORTED = hasattr(pytest, "StashKey") and "wrapper" in inspect.signature(pytest.hookimpl).parameters
_TOO_OLD = f"PALM needs pytest 8.3 or later, but this is pytest {pytest.__version__} with pluggy {pluggy.__version__}"

if _IS_SUPPORTED:
    _EXPLORE_SESSION: pytest.StashKey[PytestSession] = pytest.StashKey()
    _FAILED = pytest.StashKey[bool]()
    _CURRENT_TEST = pytest.StashKey[pytest.Item]()
    _SIMULATIONS: pytest.StashKey[list[Simulation]] = pytest.StashKey()
    """The open simulations of the fixtures `sim` and `palm_sim`, except those that `explore` creates."""


def _hook_if_supported(**options: Any) -> Callable[[Any], Any]:
    """Declare a hook like `pytest.hookimpl`, but leave it out if an old pytest would refuse to start with it."""
    return pytest.hookimpl(**options) if _IS_SUPPORTED else lambda hook: None


def _require_supported_pytest() -> None:
    if not _IS_SUPPORTED:
        pytest.fail(_TOO_OLD, pytrace=False)


def pytest_addoption(parser: pytest.Parser, pluginmanager: pytest.PytestPluginManager) -> None:
    # pytest rewrites the assertions of every package that has a plugin, and offers no public way to opt out. For PALM
    # that takes seconds after each installation. This hook is the first to run.
    rewrite_hook = getattr(pluginmanager, "rewrite_hook", None)
    getattr(rewrite_hook, "_must_rewrite", set()).discard("palm")
    group = parser.getgroup("palm", "PALM's simulator")
    group.addoption(
        "--palm-budget", type=float, metavar="SECONDS", help="CPU time for each @explore test (default: 10 to 30)"
    )
    group.addoption("--palm-replay", metavar="RUN", help="replay the run that a failed @explore test reported")
    group.addoption("--palm-debug", action="store_true", help="with --palm-replay, open pdb just before each fault")
    group.addoption("--palm-seeds", type=int, default=1, metavar="N", help="run palm_sim tests with seeds 0 to N-1")
    group.addoption("--palm-seed", type=int, metavar="N", help="run simulations and scenarios with this seed only")
    group.addoption(
        "--palm-shrink-for",
        type=int,
        default=SHRINK_S,
        metavar="SECONDS",
        help=f"time limit for shrinking a broken scenario (default: {SHRINK_S}; 0 switches shrinking off)",
    )
    group.addoption(
        "--palm-save-calls", metavar="FILE", help="save the calls of passing simulator tests, for palm check --examples"
    )
    group.addoption("--palm-save-headers", action="store_true", help="save those calls' headers, including any tokens")
    group.addoption(
        "--palm-check", action="store_true", help="replay the tests' writing requests, to find races and lost writes"
    )
    add_suite_check_options(group.addoption)
    if _IS_SUPPORTED:
        parser.addini("palm_scenarios", "folders whose scenario files are tests", type="paths", default=[])
    else:
        parser.addini("palm_scenarios", _TOO_OLD)


def add_suite_check_options(add_option: Callable[..., object]) -> None:
    """Declare the options that `--palm-check` shares with its test runner for Django."""
    add_option(
        "--palm-check-all",
        action="store_true",
        help="check the tests' requests, and also whether their tasks and servers' functions can safely run twice",
    )
    add_option(
        "--palm-check-budget",
        type=float,
        metavar="SECONDS",
        help="CPU time for the check's replays (default: no limit)",
    )
    add_option(
        "--palm-every-request",
        action="store_true",
        help="replay every writing or refused request within the budget, and not only the first of each kind",
    )
    add_option("--palm-steps", action="store_true", help="show every step of the check's findings")
    add_option(
        "--palm-accept",
        action="append",
        default=[],
        metavar="ID",
        help="accept a finding of the check, and save that in pyproject.toml",
    )
    add_option("--palm-accept-all", action="store_true", help="accept all findings of this run, so only new ones fail")


@_hook_if_supported(wrapper=True, tryfirst=True)
def pytest_load_initial_conftests(early_config: pytest.Config) -> Generator[None, None, None]:
    # A conftest or a settings module may connect to a database, so the hooks must be in place before its import.
    options = early_config.known_args_namespace
    if options.palm_check or options.palm_check_all:
        _start_suite_check(early_config, checks_all=options.palm_check_all)
    return (yield)


def _start_suite_check(config: pytest.Config, *, checks_all: bool) -> None:
    if not _IS_SUPPORTED:
        raise pytest.UsageError(_TOO_OLD)
    from palm.testing.suite_check.pytest_check import PytestCheck

    if not config.pluginmanager.has_plugin(PytestCheck.NAME):
        config.pluginmanager.register(PytestCheck(checks_all=checks_all), PytestCheck.NAME)


def pytest_configure(config: pytest.Config) -> None:
    if not _IS_SUPPORTED and (config.getini("palm_scenarios") or config.getoption("--palm-save-calls")):
        raise pytest.UsageError(_TOO_OLD)
    # While a test runs, pytest captures these descriptors, and keeps the real files open under other numbers.
    OUTPUT_PATHS.update(os.path.realpath(f"/proc/self/fd/{descriptor}") for descriptor in (1, 2))
    if config.getoption("--palm-check") or config.getoption("--palm-check-all"):
        # In a worker of pytest-xdist, or if a conftest has loaded this plugin.
        _start_suite_check(config, checks_all=config.getoption("--palm-check-all"))
    elif any(map(config.getoption, ("--palm-check-budget", "--palm-steps", "--palm-accept"))):
        raise pytest.UsageError("--palm-check-budget, --palm-steps and --palm-accept need --palm-check")
    elif config.getoption("--palm-accept-all"):
        raise pytest.UsageError("--palm-accept-all needs --palm-check")
    elif config.getoption("--palm-every-request"):
        raise pytest.UsageError("--palm-every-request needs --palm-check")
    saves_headers = config.getoption("--palm-save-headers")
    if file := config.getoption("--palm-save-calls"):
        from palm.testing.server_check.saved.saving import CallSaver

        config.pluginmanager.register(CallSaver(config.invocation_params.dir / file, saves_headers=saves_headers))
    elif saves_headers:
        raise pytest.UsageError("--palm-save-headers needs --palm-save-calls FILE")


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    if _IS_SUPPORTED:
        item.config.stash[_CURRENT_TEST] = item
    _let_coverage_follow_greenlets()


def _let_coverage_follow_greenlets() -> None:
    """Make coverage.py follow the greenlets in which user code runs, as its setting `concurrency = greenlet` does."""
    if "coverage" in sys.modules and "palm.sim.user_code.concurrency.stacks" in sys.modules:
        collector: Any = getattr(sys.modules["coverage"].Coverage.current(), "_collector", None)
        for holder in [collector, *getattr(collector, "tracers", ())]:
            if getattr(holder, "concur_id_func", True) is None:
                holder.concur_id_func = sys.modules["greenlet"].getcurrent


# -- explore ----------------------------------------------------------------------------------------------------------


def _is_explored(item: pytest.Item) -> bool:
    return isinstance(item, pytest.Function) and getattr(item.obj, "is_explored", False)


def pytest_itemcollected(item: pytest.Item) -> None:
    if isinstance(item, pytest.Function) and _is_explored(item):
        if not _IS_SUPPORTED:
            item.obj = lambda **fixtures: _require_supported_pytest()  # its marks can still skip it
            return
        from palm.testing.explorer import examples

        if examples.is_given_test(item.obj):
            examples.adjust_settings(item.obj)
            if blob := (item.config.getoption("--palm-replay") or "").partition("@")[2]:
                examples.reproduce_example(item.obj, blob)


@_hook_if_supported()
def pytest_collection_finish(session: pytest.Session) -> None:
    # These hooks import the simulator, which would slow down a suite that does not use it.
    if "palm.testing.simulate" in sys.modules or any(map(_is_simulated, session.items)):
        from palm.testing.explorer import pytest_web

        if not session.config.pluginmanager.is_registered(pytest_web):
            session.config.pluginmanager.register(pytest_web)
        from palm.testing import notes

        notes.uncaptured = partial(_uncaptured, session.config)
        notes.swap_output = partial(_swap_output, session.config)


def _swap_output(config: pytest.Config, new: Output) -> Output:
    old = type(new)()
    if getattr(config.stash.get(_CURRENT_TEST, None), "name", "") != "runTest":
        return old  # a test that runs a machine itself may have output of its own
    if (capture := config.pluginmanager.getplugin("capturemanager")) is not None and capture.is_globally_capturing():
        captured = capture.read_global_capture()
        old = old._replace(stdout=captured.out, stderr=captured.err)
        sys.stdout.write(new.stdout)
        sys.stderr.write(new.stderr)
    if (logs := config.pluginmanager.getplugin("logging-plugin")) is not None:
        old = old._replace(log=logs.report_handler.stream.getvalue())
        logs.report_handler.clear()
        logs.report_handler.stream.write(new.log)
    return old


@contextmanager
def _uncaptured(config: pytest.Config) -> Iterator[bool]:
    capture = config.pluginmanager.getplugin("capturemanager")
    if capture is None or not capture.is_globally_capturing():
        yield False
        return
    # Resuming the capture would otherwise undo the test's own redirections.
    with redirect_stdout(sys.stdout), redirect_stderr(sys.stderr), capture.global_and_fixture_disabled():
        yield True


@_hook_if_supported(wrapper=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> Generator[None, object, object]:
    __tracebackhide__ = True
    if not _is_explored(pyfuncitem):
        return (yield)
    from palm.testing.explorer.pytest_session import PytestSession

    session = pyfuncitem.stash[_EXPLORE_SESSION] = PytestSession(pyfuncitem)
    with session.activated():
        return (yield)


@_hook_if_supported(wrapper=True, trylast=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, object, object]:
    """Let web handlers finish while the test's fixtures still exist, so that their exceptions fail the test itself."""
    __tracebackhide__ = True
    result = yield
    if not _is_explored(item):
        for simulation in item.stash.get(_SIMULATIONS, ()):
            simulation._finish_requests()
            is_fixture = simulation is getattr(item, "funcargs", {}).get("sim")
            simulation._refuse_real_services("sim.allow_blind = {}" if is_fixture else "allow_blind={}")
    return result


@_hook_if_supported(wrapper=True)
def pytest_fixture_setup(fixturedef: pytest.FixtureDef[Any], request: Any) -> Generator[None, object, object]:
    """Show the simulated date to a fixture that is set up before the simulation, if only simulated tests use it."""
    current = request.node if request.scope == "function" else request.config.stash.get(_CURRENT_TEST, None)
    if not _is_simulated(current):
        return (yield)
    from palm.testing.clock import before_simulation, needs_clock

    tests = [request.node] if request.scope == "function" else request.session.items
    users = (test for test in tests if fixturedef.argname in getattr(test, "fixturenames", ()))
    if not needs_clock(fixturedef.func) or not all(map(_is_simulated, users)):
        return (yield)
    with before_simulation():
        return (yield)


def _is_simulated(item: pytest.Item | None) -> bool:
    if not isinstance(item, pytest.Function):
        return False
    # Only pytest's internals tell PALM's `sim` from a project's own, and such a project must not depend on them.
    by_name = getattr(getattr(item, "_fixtureinfo", None), "name2fixturedefs", {})
    definitions = (by_name.get(name, ()) for name in ("sim", "palm_sim"))
    return _is_explored(item) or any(found[-1].func.__module__ == __name__ for found in definitions if found)


@pytest.fixture
def sim(request: pytest.FixtureRequest) -> Iterator[Simulation]:
    """Provide an empty simulated cluster.

    A test with `@explore` runs many times. In each run of such a test, fixtures that depend on `sim` receive the
    simulated cluster of that run.
    """
    _require_supported_pytest()
    from palm.testing.simulate import Simulation

    session = request.node.stash.get(_EXPLORE_SESSION, None)
    if session is not None and session.sim is not None:
        yield session.sim
        return
    with _web_state_restored(request.node):
        simulation = Simulation(seed=request.config.getoption("--palm-seed") or 0).__enter__()
        request.node.stash.setdefault(_SIMULATIONS, []).append(simulation)
        yield simulation
        _end_simulations([simulation], request.node)


def _web_state_restored(item: pytest.Function) -> AbstractContextManager[None]:
    """Keep a web application unchanged by the fixtures that pytest sets up before `explore` creates its own."""
    if not _is_explored(item):
        return nullcontext()
    from palm.testing.isolation.module_state import ModuleState
    from palm.testing.isolation.web_tests import calls_serve_web
    from palm.testing.pytest_items import fixture_code

    code = fixture_code(item)
    return ModuleState(item.module, test_code=code).restored() if calls_serve_web(code) else nullcontext()


# -- tests that ask for a simulation ----------------------------------------------------------------------------------


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "palm_seed" in metafunc.fixturenames:
        seeds = _seeds(metafunc.config, range(metafunc.config.getoption("--palm-seeds")))
        metafunc.parametrize("palm_seed", seeds, ids=[f"seed-{seed}" for seed in seeds])


def _seeds(config: pytest.Config, otherwise: Iterable[int]) -> list[int]:
    only = config.getoption("--palm-seed")
    return list(otherwise) if only is None else [only]


@pytest.fixture
def palm_sim(request: pytest.FixtureRequest, palm_seed: int) -> Iterator[Callable[..., Simulation]]:
    """Provide a function that creates simulated clusters with this test's seed, as in `palm_sim(Server, name="server",
    instances=2)`.

    The function takes the arguments of `palm.testing.simulate`. The clusters are shut down when the test ends.
    """
    _require_supported_pytest()
    from palm.testing.simulate import simulate

    simulations: list[Simulation] = []

    def make(server: Callable[[], object], *, seed: int = palm_seed, **options: Any) -> Simulation:
        sim = simulate(server, seed=seed, **options)
        simulations.append(sim.__enter__())
        request.node.stash.setdefault(_SIMULATIONS, []).append(sim)
        return sim

    yield make
    _end_simulations(simulations, request.node)


def _end_simulations(simulations: list[Simulation], item: pytest.Item) -> None:
    # After a test has failed, its clients may be unable to close. Do not let that error hide the test's own failure.
    kind = AssertionError if item.stash.get(_FAILED, False) else None
    item.stash.get(_SIMULATIONS, []).clear()  # pytest keeps every item until the session ends
    for simulation in reversed(simulations):
        simulation.__exit__(kind, None, None)


# -- reports ----------------------------------------------------------------------------------------------------------


@_hook_if_supported(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    # In every phase, because the fixture `sim` ends its simulation during teardown.
    if (module := sys.modules.get("palm.testing.notes")) and (notes := module.take_notes_with_examples()):
        vars(report)["palm_notes"] = notes
    if call.when != "call":
        return report
    item.stash[_FAILED] = report.failed
    latest, session = _pop_latest(), item.stash.get(_EXPLORE_SESSION, None)
    if isinstance(item, ScenarioItem):
        vars(report)["palm_scenario_warnings"] = item.run_warnings
        return report
    if latest is None:
        return report
    from palm.testing import reports
    from palm.testing.explorer.pytest_report import explored_failure

    seed = getattr(getattr(item, "callspec", None), "params", {}).get("palm_seed")
    lines = []
    if session is not None:
        lines = explored_failure(session, item) if report.failed else []
        if session.exploration is not None and not session.replay:
            vars(report)["palm_coverage"] = str(session.exploration.coverage)
        del item.stash[_EXPLORE_SESSION]
    elif report.failed and call.excinfo is not None:
        lines = reports.scripted_failure(latest, item, seed, call.excinfo.exconly())
    elif report.passed and not getattr(getattr(item, "obj", None), "is_hypothesis_test", False):
        vars(report)["palm_warnings"] = reports.weak_test_reasons(latest)
    if lines:
        report.sections.append(("palm", "\n".join(lines)))
    return report


def _pop_latest() -> Recording | None:
    """Remove and return the stored record of this test's last simulation."""
    module = sys.modules.get("palm.testing.recorder")
    if module is None:
        return None
    latest: Recording | None = module.Recording.latest
    module.Recording.latest = None
    return latest


def pytest_terminal_summary(terminalreporter: Any) -> None:
    """Print the fault coverage of each `@explore` test, and the notes of all tests. For a test without `@explore`,
    print each warning that occurred in all of the test's runs, whatever the seed.
    """
    lines, warnings = [], dict[str, list[str]]()
    for report in [*terminalreporter.stats.get("passed", []), *terminalreporter.stats.get("failed", [])]:
        if hasattr(report, "palm_coverage"):
            lines.append(f"{report.nodeid}: {report.palm_coverage}")
        for warning in getattr(report, "palm_scenario_warnings", ()):
            if (line := f"warning: {report.fspath}: {warning}") not in lines:
                lines.append(line)
        if hasattr(report, "palm_warnings"):
            test = re.sub(r"\[seed-\d+\]|seed-\d+-|-seed-\d+", "", report.nodeid)
            warnings[test] = [
                warning for warning in warnings.get(test, report.palm_warnings) if warning in report.palm_warnings
            ]
    weak = [f"warning: {test} proved little: {'; '.join(reasons)}" for test, reasons in warnings.items() if reasons]
    if len(weak) > MAX_WARNINGS_SHOWN and terminalreporter.verbosity < 1:
        weak[MAX_WARNINGS_SHOWN:] = [f"({len(weak) - MAX_WARNINGS_SHOWN} more warnings are shown with -v)"]
    lines += [*weak, *_note_lines(chain.from_iterable(terminalreporter.stats.values()))]
    if lines:
        terminalreporter.write_sep("=", "palm")
        for line in lines:
            terminalreporter.write_line(line)


def _note_lines(reports: Iterable[Any]) -> Iterator[str]:
    """Yield each distinct note once. They are sorted, because pytest-xdist delivers reports in any order."""
    examples_by_note: dict[str, dict[str, str]] = {}
    for report in reports:
        for note, example in getattr(report, "palm_notes", {}).items():
            examples_by_note.setdefault(note, {})[report.nodeid] = example
    for note, examples in sorted(examples_by_note.items()):
        test, example = min(examples.items())
        first = f"{example} in {test}" if example else test
        others = f" and {len(examples) - 1} more" if len(examples) > 1 else ""
        yield f"note: {note} ({first}{others})"


# -- scenario files ---------------------------------------------------------------------------------------------------


@_hook_if_supported()
def pytest_collect_file(file_path: Path, parent: pytest.Collector) -> ScenarioFile | None:
    folders = [Path(folder) for folder in parent.config.getini("palm_scenarios")]
    if file_path.suffix not in (".yaml", ".yml") or not any(map(file_path.is_relative_to, folders)):
        return None
    if FOUND in file_path.parts and not parent.session.isinitpath(file_path):
        return None
    with open(file_path, encoding="utf-8", errors="replace") as file:
        if not _SCENARIO.search(file.read(_HEAD_CHARS)):
            return None
    return ScenarioFile.from_parent(parent, path=file_path)


class ScenarioFile(pytest.File):
    """One scenario file, which is collected as one test for each of its seeds."""

    def collect(self) -> Iterator[ScenarioItem]:
        from palm.errors import ScenarioError
        from palm.scenario.scenario import load

        try:
            scenario = load(self.path)
        except ScenarioError as error:
            raise self.CollectError(str(error)) from error
        for seed in _seeds(self.config, scenario.runs.seeds.pinned):
            yield ScenarioItem.from_parent(self, name=f"seed-{seed}", scenario=scenario, seed=seed)


class ScenarioFailed(Exception):
    """A scenario run failed one of its checks, or was inconclusive."""

    def __init__(self, result: Result, shrink_report: str) -> None:
        super().__init__(result.verdict.value)
        self.result = result
        self.shrink_report = shrink_report
        """A description of the minimized failing scenario, for the test report. Empty if the run was not minimized."""


class ScenarioItem(pytest.Item):
    """One run of a scenario. It fails unless all of the scenario's checks pass; an inconclusive run fails too."""

    def __init__(self, *, scenario: Scenario, seed: int, **rest: Any) -> None:
        super().__init__(**rest)
        self.scenario = scenario
        self.seed = seed
        self.run_warnings: list[str] = []

    def runtest(self) -> None:
        from palm.scenario.checks.checkers import Verdict
        from palm.scenario.run.simulation import run

        result = run(self.scenario, self.seed)
        self.user_properties.append(("trace", result.trace_hash))
        self.run_warnings = list(result.notes)
        if result.verdict is not Verdict.HOLDS:
            raise ScenarioFailed(result, self._shrink(result) if result.verdict is Verdict.BROKEN else "")
        if result.total_failure:
            from palm.testing.weak_tests import WeakTestWarning

            self.warn(WeakTestWarning(result.total_failure))

    def _shrink(self, result: Result) -> str:
        from palm.errors import HarnessError
        from palm.lab.shrink import find
        from palm.net.system.machine import cores

        seconds = self.config.getoption("--palm-shrink-for")
        if not seconds or FOUND in self.path.parts:
            return ""
        try:
            found = find(self.path, result, jobs=cores(), seconds=seconds)
        except HarnessError as error:
            return f"not shrunk: {error}"
        size = f"{found.shrunk.before} -> {found.shrunk.after}"
        return f"shrunk  {size}\nreplay  palm simulate {shlex.quote(os.path.relpath(found.file))}"

    def repr_failure(self, excinfo: pytest.ExceptionInfo[BaseException], style: Any = None) -> Any:
        from palm.errors import PalmError

        lines = [f"palm simulate {shlex.quote(str(self.path))} --seed {self.seed}"]
        error = excinfo.value
        if isinstance(error, ScenarioFailed):
            result = error.result
            lines.append(f"{result.verdict.value.upper()}  {result.scenario}, seed {self.seed}: {self.scenario.about}")
            lines += [f"  {check.verdict.value:>12}  {check.check}: {check.why}" for check in result.checks]
            lines += [f"ledger  {result.ledger}", f"trace   {result.trace_hash}"]
            lines += [error.shrink_report] if error.shrink_report else []
            return "\n".join(lines)
        if isinstance(error, PalmError):
            return "\n".join([*lines, f"{type(error).__name__}: {error}"])
        return super().repr_failure(excinfo, style)

    def reportinfo(self) -> tuple[Path, int, str]:
        return self.path, 0, f"{self.scenario.name}, seed {self.seed}"
