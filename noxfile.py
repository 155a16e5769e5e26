"""What a change must pass, by name; `pip install nox && nox` on a fresh machine runs the lot that CI judges.

`nox --no-venv -s NAME` uses the tools of the environment that is active, and installs nothing.
"""

from __future__ import annotations

from pathlib import Path

import nox

nox.options.sessions = ["lint", "types", "imports", "tests"]
nox.options.reuse_existing_virtualenvs = True

SYSTEM_CASES = "5000"
SWEEP_SEEDS = "0..199"


def prepare(session: nox.Session) -> None:
    if session.venv_backend != "none":
        session.install("--editable", ".[dev]")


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
    """The layers of ARCHITECTURE.md."""
    prepare(session)
    session.run("lint-imports", "--no-cache")  # its cache misses a module that appears under an old import


@nox.session
def tests(session: nox.Session) -> None:
    prepare(session)
    session.run("pytest", *session.posargs)


@nox.session
def conformance(session: nox.Session) -> None:
    """The ports' suites on both worlds, in processes and in containers."""
    prepare(session)
    session.run("pytest", "tests/conformance", "tests/cluster", *session.posargs)


@nox.session
def audit(session: nox.Session) -> None:
    """What PALM depends on has no known holes. Skipped where the package index has no data on them."""
    if session.venv_backend != "none":
        session.install("pip-audit")
    # pip-audit takes an index that has no such data for one that knows of no holes. So it first has to find an old one.
    known = Path(session.create_tmp(), "known.txt")
    known.write_text("jinja2==2.11.2\n")
    ask = ("pip-audit", "--no-deps", "--disable-pip", "--requirement", str(known))
    if "Fix Versions" not in str(session.run(*ask, silent=True, success_codes=[0, 1])):
        session.skip("the package index tells of no holes, not even of one in jinja2 2.11.2: ours are unknown")
    session.run("pip-audit", "--strict", ".", *session.posargs)


@nox.session
def site(session: nox.Session) -> None:
    """The manual as a web site, in build/site."""
    if session.venv_backend != "none":
        session.install("sphinx", "myst-parser", "furo")
    session.run("sphinx-build", "--fail-on-warning", "--conf-dir", "docs", ".", "build/site", *session.posargs)


@nox.session
def bench(session: nox.Session) -> None:
    """Each workload at a size that only shows that it runs; figures come from `python -m bench NAME`."""
    prepare(session)
    session.run("python", "-m", "bench", "--smoke", *session.posargs)


@nox.session
def sweep(session: nox.Session) -> None:
    """Every scenario under many seeds, and all that name a planted bug with it: what a night is for."""
    prepare(session)
    files = [str(path) for path in sorted(Path("scenarios").rglob("*.yaml"))]
    session.run("palm", "simulate", *files, "--seeds", SWEEP_SEEDS, "--keep-going", *session.posargs)
    for file in files:
        session.run("palm", "simulate", file, "--guard", silent=True)
    session.run("palm", "simulate", "--score", "scenarios")
    session.run("pytest", "tests/scenarios/test_planted.py", env={"PALM_ALL_EXAMPLES": "yes"})


@nox.session
def whole(session: nox.Session) -> None:
    """Long tests, drawn clusters under drawn faults (`-- 20000`: that many), hostile bytes, 90 s of chaos in etcd."""
    prepare(session)
    cases = session.posargs[0] if session.posargs else SYSTEM_CASES
    session.run("pytest", "-m", "long")
    session.run("pytest", "tests/system/test_whole.py", env={"PALM_SYSTEM_CASES": cases})
    drawn = ("tests/core", "tests/wire", "tests/net", "tests/lab/test_shrink.py")
    simulated = ("tests/sim/test_scatter.py", "tests/sim/test_store_faults.py")
    session.run("pytest", *drawn, *simulated, env={"PALM_ALL_EXAMPLES": "yes"})
    session.run("pytest", "tests/cluster/test_etcd_in_containers.py", env={"PALM_CHAOS_S": "90"})


@nox.session
def fuzz(session: nox.Session) -> None:
    """Bytes that no peer would send, for each reader of PALM's, guided by the code that they reach: ten minutes each
    (`-- wire records --seconds 60`: these two, a minute each). What takes a new way goes into `tests/fuzz/corpus`."""
    prepare(session)
    if session.venv_backend != "none":
        session.install("atheris>=3")
    session.run("python", "-m", "tests.fuzz", *session.posargs)


@nox.session
def mutants(session: nox.Session) -> None:
    """Small changes to each file of `core` and `runtime` that tests in one process should notice (`--mutants 5`: five
    in each; `--mutate palm/core/peers/links.py`: only there; `--mutant-seed 7`: others)."""
    prepare(session)
    quick = ("tests/core", "tests/runtime", "tests/wire", "tests/sim", "tests/scenarios/test_sweep.py")
    in_the_simulator = map(str, Path("tests/conformance").glob("test_*_sim.py"))
    options = ("-p", "tests.mutants", "--hypothesis-profile", "first")
    session.run("pytest", *options, *quick, *in_the_simulator, *session.posargs)


@nox.session
def soak(session: nox.Session) -> None:
    """Real processes on hosts of their own, a fault every few seconds, 30 minutes long (`-- 3`: 3). As root."""
    prepare(session)
    session.run("python", "-m", "tests.hosts.soak", *session.posargs)
