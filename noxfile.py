"""The checks that a change must pass. `pip install nox && nox` runs lint, types, import layers and the tests.

`nox --no-venv -s NAME` uses the tools in the active environment and installs nothing.
"""

from __future__ import annotations

import os
import re
import secrets
import tomllib
from pathlib import Path

import nox

nox.options.sessions = ["lint", "types", "imports", "tests"]
nox.options.reuse_existing_virtualenvs = True
nox.options.default_venv_backend = "uv|virtualenv"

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
DJANGO_TOOLS = ("hypothesis", "psycopg-pool", "pytest-timeout", "redis")
"""The libraries that `django6` needs for its tests, apart from PALM's own dependencies."""
IN_HINTS = ("numpy", "pandas", "pydantic")
"""The libraries that PALM does not install, but whose types it encodes."""


def prepare(session: nox.Session) -> None:
    if session.venv_backend != "none":
        session.install("--requirement", "requirements.lock", "--editable", ".[dev]")


def new_seed(session: nox.Session) -> int:
    """Return a seed that no earlier night has used, or the one in `PALM_NIGHTLY_SEED`."""
    seed = int(os.environ.get("PALM_NIGHTLY_SEED") or secrets.randbelow(1 << 30))
    session.log(f"to repeat this session: PALM_NIGHTLY_SEED={seed} nox -s '{session.name}'")
    return seed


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


@nox.session(python="3.11")
def lowest(session: nox.Session) -> None:
    """Nightly: run tests with the lowest version that pyproject.toml allows of each library that users install."""
    project = tomllib.loads(Path("pyproject.toml").read_text())["project"]
    extras = [names for extra, names in project["optional-dependencies"].items() if extra not in ("dev", "bench")]
    pins = [name.replace(">=", "==") for names in (project["dependencies"], *extras) for name in names]
    pins += [name.replace(">=", "==") for name in project["optional-dependencies"]["dev"] if name.startswith(IN_HINTS)]
    prepare(session)
    session.install(*pins)  # a second step, because some development tools declare higher minimums
    session.run("pytest", "-m", "not long", *(session.posargs or LOWEST_TESTS))


@nox.session(python="3.14")
def django6(session: nox.Session) -> None:
    """Test the task backend and its example with the newest Django 6. The other sessions have 5.2 and the backport.

    CI tests only the example, and the nightly run the rest.
    """
    session.install("--constraint", "requirements.lock", "--editable", ".[testing,postgres]", *DJANGO_TOOLS)
    session.install("--upgrade", "django>=6,<7", "pytest-django")
    session.run(
        "pytest",
        "tests/django/test_django.py",
        *(session.posargs or ("-m", "not long", "-k", "not bank and not sqlite3")),
    )


@nox.session(reuse_venv=False)
def newest(session: nox.Session) -> None:
    """Run the tests with the newest version of every dependency, as a user would get them, instead of the lock file."""
    session.install("--upgrade", "--editable", ".[dev]")
    session.run("pytest", *(session.posargs or ("--numprocesses=5", "-m", "not long")))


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
    """Nightly: run every scenario with many seeds and the determinism guard, all planted bugs and the invariants."""
    prepare(session)
    files = [str(path) for path in sorted(Path("scenarios").rglob("*.yaml"))]
    first = new_seed(session)
    session.run(
        "palm", "simulate", *files, "--seeds", f"{first}..{first + SWEEP_SEEDS - 1}", "--keep-going", *session.posargs
    )
    for file in files:
        session.run("palm", "simulate", file, "--guard", silent=True)
    session.run("palm", "simulate", "--score", "scenarios")
    session.run("pytest", "tests/scenarios/test_planted.py", env={"PALM_ALL_EXAMPLES": "yes"})
    session.run(
        "pytest",
        "tests/system/test_invariants.py",
        env={"PALM_INVARIANT_SEEDS": f"{first}..{first + INVARIANT_SEEDS - 1}"},
    )


@nox.session
def whole(session: nox.Session) -> None:
    """Nightly: run the long tests, every model with many new examples (`-- N` generated clusters), and etcd chaos."""
    prepare(session)
    cases = session.posargs[0] if session.posargs else SYSTEM_CASES
    options = (f"--hypothesis-seed={new_seed(session)}", "--timeout=0")
    tests = map(Path.as_posix, sorted(Path("tests").rglob("test_*.py")))
    generated = [file for file in tests if GENERATES_EXAMPLES.search(Path(file).read_text())]
    session.run("pytest", *options, "-m", "long", *(f"--ignore={file}" for file in generated))
    session.run("pytest", *options, *generated, env={"PALM_ALL_EXAMPLES": "yes", "PALM_SYSTEM_CASES": cases})
    session.run("pytest", "tests/cluster/test_etcd_in_containers.py", env={"PALM_CHAOS_S": "90"})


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


@nox.session
def releases(session: nox.Session) -> None:
    """Nightly: run each release's own tests of public behaviour against the working tree (`-- COMMIT`: only one's)."""
    prepare(session)
    session.run("python", "-m", "tests.released.own_tests", *session.posargs)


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
