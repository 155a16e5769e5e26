"""The checks that a change must pass. `pip install nox && nox` runs lint, types, import layers and the tests.

`nox --no-venv -s NAME` uses the tools in the active environment and installs nothing. `nox --tags release` runs the
sessions that precede a release, and continues after a failure. `nox --tags exhaustive` runs the cases that those sample
or leave out.
"""

from __future__ import annotations

import os
import random
import re
import secrets
import shlex
import sys
import time
import tomllib
from collections.abc import Iterable, Iterator, Sequence
from itertools import takewhile
from pathlib import Path

import nox
from nox.command import CommandFailed

nox.options.sessions = ["lint", "types", "imports", "tests"]
nox.options.reuse_existing_virtualenvs = True
nox.options.default_venv_backend = "uv|virtualenv"

# NumPy would start a thread for each core, which spins for a while in every process that imports it.
os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
# The tests start thousands of processes, so let them share compiled bytecode.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)

PROJECT = tomllib.loads(Path("pyproject.toml").read_text())["project"]

PYTEST = ("pytest", "-p", "no:anyio", "-p", "no:django")
"""The two plugins would slow down every test, and none needs them."""

CANCELLATION_TESTS = ("*cancel*", "stop_*", "nested_*", "abandoned_*", "awaited_tasks", "timeouts", "coroutine_loop")
"""Patterns for the names of their files, after `test_`."""

SEEDS_MINUTES = 30
SEEDS_PER_SCENARIO = 2
"""In each round of `seeds`, which balances the time of the scenarios and the models."""
IS_MODEL = re.compile(r"^from hypothesis|\bseeds\(|@random_examples|hypothesis_seed", re.MULTILINE)
"""Matches the test files whose examples depend on `--hypothesis-seed`."""
FILES_PER_SAMPLE = 5
"""`seeds_sample` runs one of this many models and scenarios."""

SYSTEM_CASES = "5000"
SWEEP_SEEDS = 200
INVARIANT_SEEDS = 300
GENERATES_EXAMPLES = re.compile(r"PALM_ALL_EXAMPLES|support\.examples|^from hypothesis", re.MULTILINE)
"""Matches the test files that `whole` runs with more examples."""

MUTATED = {
    "protocol": (
        "palm/core,palm/runtime",
        (
            "tests/core tests/runtime tests/wire tests/payloads tests/server tests/sim "
            "tests/*/test_sweep.py tests/*/test_*_sim.py"
        ),
    ),
    "tasks": ("palm/tasks", "tests/tasks"),
    "journal": ("palm/journal", "tests/conformance/test_journal*.py tests/tasks"),
    "named_jobs": ("palm/named_jobs", "tests/named_jobs"),
    "connectors": ("palm/connectors", "tests/connectors"),
}
"""The packages that `mutants` changes in each area, and the patterns of the tests that should notice."""

LOWEST_TESTS = (
    "tests/conformance/test_journal.py",
    "tests/conformance/test_journal_deployments.py",
    "tests/conformance/test_journal_notifications.py",
    "tests/tasks/test_schedules.py",
    "tests/tasks/test_real.py",
    "tests/django",
    "tests/net/test_forks.py",
    "tests/sim/test_postgres_service.py",
    "tests/wire",
    "tests/payloads",
    "tests/conformance/test_storage_real.py",
    "tests/connectors/test_examples.py",
    "tests/gateway/test_http.py",
)
"""The tests that `lowest` runs by default."""
DJANGO_TOOLS = ("hypothesis", "psycopg-pool", "psycopg2-binary", "pytest-timeout", "redis")
"""The libraries that `django6` needs for its tests, apart from PALM's own dependencies."""
IN_HINTS = ("numpy", "pandas", "pydantic")
"""The libraries that PALM does not install, but whose types it encodes."""


def prepare(session: nox.Session) -> None:
    if session.venv_backend != "none":
        session.install("--requirement", "requirements.lock", "--editable", ".[dev]")


def new_seed(session: nox.Session) -> int:
    """Return a random seed, or the one in `PALM_FIRST_SEED`."""
    seed = int(os.environ.get("PALM_FIRST_SEED") or secrets.randbelow(1 << 30))
    session.log(f"to repeat this session: PALM_FIRST_SEED={seed} nox -s '{session.name}'")
    return seed


def run_each(session: nox.Session, commands: Iterable[Sequence[str]], **variables: str) -> None:
    """Run all commands, and then fail the session if any has failed."""
    failed = []
    for command in commands:
        try:
            session.run(*command, env=variables, external=command[0] == sys.executable)
        except CommandFailed:
            failed.append(shlex.join(command))
    if failed:
        session.error("\n".join(["these commands failed:", *failed]))


def files_matching(pattern: re.Pattern[str]) -> list[str]:
    return [str(path) for path in sorted(Path("tests").rglob("test_*.py")) if pattern.search(path.read_text())]


def scenario_files() -> list[str]:
    return [str(path) for path in sorted(Path("scenarios").rglob("*.yaml")) if "found" not in path.parts]


@nox.session(venv_backend="none")
def integration(session: nox.Session) -> None:
    """Run the stage of CI that follows `tools/test.sh`, in nox's own environment.

    Arguments are passed to pytest, and leave out the runs on the newest Python.
    """
    if not session.posargs:
        session.notify("cancellation")
        session.notify("django6", ["-k", "test_example_passes_its_tests"])
    # On a new machine, some tests first wait for Maven's downloads or for an image.
    pytest = (sys.executable, "-m", *PYTEST, "--verbose", "--timeout=900")
    # The container tests run alone, because their leases and elections are timed.
    containers = (*pytest, "-m", "containers", *session.posargs)
    others = (*pytest, "--numprocesses=3", "-m", "representative and not containers", *session.posargs)
    run_each(session, [containers, others])


@nox.session(python="3.14")
def cancellation(session: nox.Session) -> None:
    """Test cancellation and type hints on the newest Python, because their rules change between versions."""
    prepare(session)
    files = {str(path) for name in CANCELLATION_TESTS for path in Path("tests").rglob(f"test_{name}.py")}
    files.add("tests/runtime/test_lazy_hints.py")
    session.run(*PYTEST, "--numprocesses=2", "-m", "not long", *sorted(files), *session.posargs)


@nox.session
def lint(session: nox.Session) -> None:
    prepare(session)
    session.run("ruff", "check", *session.posargs)
    session.run("ruff", "format", "--check", *session.posargs)


@nox.session
def types(session: nox.Session) -> None:
    prepare(session)
    session.run("mypy", *session.posargs)


@nox.session
def imports(session: nox.Session) -> None:
    """Check that imports follow the layers in ARCHITECTURE.md."""
    prepare(session)
    session.run("lint-imports", "--no-cache")  # the cache misses newly added modules


@nox.session
def tests(session: nox.Session) -> None:
    prepare(session)
    session.run("pytest", *session.posargs)


@nox.session(tags=["release"])
def long_sample(session: nox.Session) -> None:
    """Run this release's sample of the `long` tests, which tests/support/selections.py picks."""
    prepare(session)
    session.run(*PYTEST, "--numprocesses=4", "--timeout=1800", "--cpu-times", "-m", "release", *session.posargs)


@nox.session(tags=["exhaustive"])
def long(session: nox.Session) -> None:
    """Run the tests marked `long` (`-- tests/languages`: only those of one folder)."""
    prepare(session)
    session.run(*PYTEST, "--numprocesses=3", "--timeout=1800", "-m", "long", *session.posargs)


@nox.session(tags=["release"])
def embed(session: nox.Session) -> None:
    """Run examples/embed with its real model. `long` skips this test, because torch takes gigabytes."""
    prepare(session)
    session.install("sentence-transformers")
    session.run(*PYTEST, "-m", "long", "tests/manual/test_embed_example.py", *session.posargs)


@nox.session(tags=["release"])
def packages(session: nox.Session) -> None:
    """Build the packages of the last commit into dist/, and run each one."""
    prepare(session)
    session.run("bash", "tools/build_packages.sh", external=True)


@nox.session(tags=["release"])
def seeds_sample(session: nox.Session) -> None:
    """Run a fifth of the models and scenarios with one new seed. The release's version determines both."""
    prepare(session)
    rng = random.Random(PROJECT["version"].partition(".dev")[0])
    seed = rng.randrange(1 << 30)
    first = rng.randrange(FILES_PER_SAMPLE)
    models = files_matching(IS_MODEL)[first::FILES_PER_SAMPLE]
    scenarios = scenario_files()[first::FILES_PER_SAMPLE]
    commands = [
        (*PYTEST, "--numprocesses=3", f"--hypothesis-seed={seed}", "-m", "not long", *models),
        ("palm", "simulate", "--keep-going", "--seeds", f"{seed}..{seed}", *scenarios),
    ]
    run_each(session, commands)


@nox.session(tags=["exhaustive"])
def seeds(session: nox.Session) -> None:
    """Run the models and scenarios with new seeds for 30 minutes (`-- 5`: 5), and finish the file that is running."""
    prepare(session)
    end = time.monotonic() + 60 * float(session.posargs[0] if session.posargs else SEEDS_MINUTES)
    run_each(session, takewhile(lambda _: time.monotonic() < end, commands_with_new_seeds(new_seed(session))))


def commands_with_new_seeds(first_seed: int) -> Iterator[Sequence[str]]:
    """Yield endless rounds of all models and scenarios. Each round is shuffled, so that short runs differ."""
    rng = random.Random(first_seed)
    folders = {Path(file).parent for file in scenario_files()}
    while True:
        seed = rng.randrange(1 << 30)
        model = (*PYTEST, "--quiet", f"--hypothesis-seed={seed}", "-m", "not long or representative")
        simulate = ("palm", "simulate", "--keep-going", "--seeds", f"{seed}..{seed + SEEDS_PER_SCENARIO - 1}")
        commands: list[Sequence[str]] = [(*model, file) for file in files_matching(IS_MODEL)]
        commands += [(*simulate, *map(str, sorted(folder.glob("*.yaml")))) for folder in sorted(folders)]
        yield from rng.sample(commands, len(commands))


@nox.session(python="3.11", tags=["release"])
def lowest(session: nox.Session) -> None:
    """Run tests with the lowest version that pyproject.toml allows of each library that users install."""
    extras = [names for extra, names in PROJECT["optional-dependencies"].items() if extra not in ("dev", "bench")]
    pins = [name.replace(">=", "==") for names in (PROJECT["dependencies"], *extras) for name in names]
    pins += [name.replace(">=", "==") for name in PROJECT["optional-dependencies"]["dev"] if name.startswith(IN_HINTS)]
    prepare(session)
    session.install(*pins)  # a second step, because some development tools declare higher minimums
    session.run("pytest", "--numprocesses=4", "-m", "not long", *(session.posargs or LOWEST_TESTS))


@nox.session(python="3.14", tags=["release"])
def django6(session: nox.Session) -> None:
    """Test the task backend and its example with the newest Django 6. The other sessions have 5.2 and the backport.

    CI tests only the example.
    """
    session.install("--constraint", "requirements.lock", "--editable", ".[testing,postgres]", *DJANGO_TOOLS)
    session.install("--upgrade", "django>=6,<7", "pytest-django")
    session.run(
        "pytest",
        "tests/django/test_django.py",
        *(session.posargs or ("-m", "not long", "-k", "not bank and not sqlite3")),
    )


@nox.session(reuse_venv=False, tags=["release"])
def newest(session: nox.Session) -> None:
    """Run the tests with the newest version of every dependency, as a user would get them, instead of the lock file."""
    session.install("--upgrade", "--editable", ".[dev]")
    session.run(*PYTEST, "--numprocesses=5", "-m", "not long", *session.posargs)


@nox.session
def conformance(session: nox.Session) -> None:
    """Run the port conformance suites against the simulator, real processes and containers."""
    prepare(session)
    session.run("pytest", "tests/conformance", "tests/cluster", *session.posargs)


@nox.session
def audit(session: nox.Session) -> None:
    """Check the dependencies for known vulnerabilities. Skipped if the package index has no vulnerability data."""
    if session.venv_backend != "none":
        session.install("pip-audit")
    # pip-audit reports success if the index has no vulnerability data, so first check that it finds a known one.
    known = Path(session.create_tmp(), "known.txt")
    known.write_text("jinja2==2.11.2\n")
    ask = ("pip-audit", "--no-deps", "--disable-pip", "--requirement", str(known))
    if "Fix Versions" not in str(session.run(*ask, silent=True, success_codes=[0, 1])):
        session.skip("the package index has no vulnerability data, not even for jinja2 2.11.2")
    session.run("pip-audit", "--strict", ".", *session.posargs)


@nox.session
def site(session: nox.Session) -> None:
    """Build the manual as a web site in build/site."""
    if session.venv_backend != "none":
        session.install("sphinx", "myst-parser", "furo")
    options = ("--fail-on-warning", "--fresh-env")  # the pages of linked folders are found while the sources are read
    session.run("sphinx-build", *options, "--conf-dir", "docs", ".", "build/site", *session.posargs)


@nox.session
def bench(session: nox.Session) -> None:
    """Run each benchmark as a smoke test. For measurements, use `python -m bench NAME`."""
    prepare(session)
    session.run("python", "-m", "bench", "--smoke", *session.posargs)


@nox.session
def sweep(session: nox.Session) -> None:
    """Run every scenario with many seeds and the determinism guard, all planted bugs and the invariants."""
    prepare(session)
    files, first = scenario_files(), new_seed(session)
    seeds = ("--seeds", f"{first}..{first + SWEEP_SEEDS - 1}")
    commands = [
        ("palm", "simulate", *files, *seeds, "--keep-going", *session.posargs),
        *(("palm", "simulate", file, "--guard") for file in files),
        ("palm", "simulate", "--score", "scenarios"),
        ("pytest", "tests/scenarios/test_planted.py", "tests/system/test_invariants.py"),
    ]
    run_each(session, commands, PALM_ALL_EXAMPLES="yes", PALM_INVARIANT_SEEDS=f"{first}..{first + INVARIANT_SEEDS - 1}")


@nox.session
def whole(session: nox.Session) -> None:
    """Run the long tests, every model with many new examples (`-- N` generated clusters), and etcd chaos."""
    prepare(session)
    cases = session.posargs[0] if session.posargs else SYSTEM_CASES
    pytest = ("pytest", f"--hypothesis-seed={new_seed(session)}", "--timeout=0")
    generated = files_matching(GENERATES_EXAMPLES)
    commands = [(*pytest, "-m", "long", *(f"--ignore={file}" for file in generated)), (*pytest, *generated)]
    run_each(session, commands, PALM_ALL_EXAMPLES="yes", PALM_SYSTEM_CASES=cases, PALM_CHAOS_S="90")


@nox.session
def fuzz(session: nox.Session) -> None:
    """Run coverage-guided fuzzing on each parser, for ten minutes each.

    `-- wire records --seconds 60` runs those two for a minute each. Inputs that reach new code are saved in
    `tests/fuzz/corpus`.
    """
    prepare(session)
    if session.venv_backend != "none":
        session.install("atheris>=3")
    session.run("python", "-m", "tests.fuzz", *session.posargs)


@nox.session(tags=["release"])
def scheduling(session: nox.Session) -> None:
    """Compare the scheduling in simulated clusters with the previous release's (`-- COMMIT`: another's)."""
    prepare(session)
    session.run("python", "-m", "tests.released.upgrade.scheduling", *session.posargs)


@nox.session
@nox.parametrize("area", list(MUTATED), ids=list(MUTATED))
def mutants(session: nox.Session, area: str) -> None:
    """Run mutation testing with the in-process tests. `nox -s 'mutants(tasks)'` runs one area.

    `--mutants 5` makes five mutants per file, `--mutate palm/core/peers/links.py` selects one file, and `--mutant-seed
    7` picks other mutants.
    """
    prepare(session)
    packages, patterns = MUTATED[area]
    tests = [str(path) for pattern in patterns.split() for path in sorted(Path().glob(pattern))]
    options = ("-p", "tests.mutants", f"--mutate={packages}", "--hypothesis-profile=first")
    # A mutant exists only in the test's own process, so tests of real processes cannot notice it.
    session.run("pytest", *options, "-m", "not long", "--ignore-glob=*/test_real*", *tests, *session.posargs)


@nox.session
def soak(session: nox.Session) -> None:
    """Run real processes on separate hosts for 30 minutes (`-- 3`: 3), with a fault every few seconds. Needs root."""
    prepare(session)
    session.run("python", "-m", "tests.hosts.soak", *session.posargs)
