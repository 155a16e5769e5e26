"""The optional tools of the tests, and a pytest plugin that hides each tool until a test declares it with `require`.

During a run, the PATH holds only `BASIC_PROGRAMS` and the declared tools. A test that uses another program therefore
fails on every machine, and not only on those that lack it.
"""

from __future__ import annotations

import os
import shutil
import sys
import tempfile
from collections import Counter
from collections.abc import Generator
from glob import glob
from pathlib import Path
from typing import NamedTuple

import pytest


class Tool(NamedTuple):
    programs: tuple[str, ...]
    install: str
    """How to install it on Debian, as `.ci/run` does."""
    files: tuple[str, ...] = ()
    """Glob patterns, each of which must match a file."""


KAFKA_JARS = Path(os.environ.get("PALM_KAFKA_JARS") or Path.home() / ".cache/palm/kafka")

TOOLS = {
    "chromium": Tool(("chromium",), "apt-get install chromium-headless-shell"),
    "curl": Tool(("curl",), "apt-get install curl"),
    "docker": Tool(("docker",), "apt-get install docker.io"),
    "docker-compose": Tool(("docker-compose",), "apt-get install docker-compose"),
    "dockerd": Tool(("dockerd",), "apt-get install docker.io"),
    "etcd": Tool(("etcd",), "apt-get install etcd-server"),
    "etcd-current": Tool(("etcd-current",), "bash tools/fetch_current_etcd.sh ~/.local/bin"),
    "etcdctl": Tool(("etcdctl",), "apt-get install etcd-client"),
    "git": Tool(("git",), "apt-get install git"),
    "iproute2": Tool(("ip",), "apt-get install iproute2"),
    "java": Tool(("java", "javac"), "apt-get install default-jdk-headless"),
    "junit": Tool((), "apt-get install junit5", ("/usr/share/java/junit-jupiter-api.jar",)),
    "kafka": Tool((), "bash tools/fetch_kafka.sh", (f"{KAFKA_JARS}/kafka_*.jar",)),
    "libgomp": Tool((), "apt-get install libgomp1", ("/usr/lib/*/libgomp.so.1",)),
    "maven": Tool(("mvn",), "apt-get install maven"),
    "nftables": Tool(("nft",), "apt-get install nftables"),
    "nginx": Tool(("nginx",), "apt-get install nginx-light"),
    "node": Tool(("node",), "apt-get install nodejs"),
    "pgbouncer": Tool(("pgbouncer",), "apt-get install pgbouncer"),
    "pgpool": Tool(("pgpool",), "apt-get install pgpool2"),
    "postgres": Tool(("initdb",), "apt-get install postgresql"),
    "prometheus": Tool(("promtool", "prometheus"), "apt-get install prometheus"),
    "redis": Tool(("redis-server",), "apt-get install redis-server"),
    "systemd": Tool(("systemd-analyze",), "apt-get install systemd"),
    "typescript": Tool(("tsc",), "npm install -g typescript @types/node"),
}

ALTERNATIVES = {"chromium": ("chromium-headless-shell", "chromium", "chromium-browser", "google-chrome")}
"""The names of a program in order of preference. The headless shell needs a third of the CPU time of a browser."""

BASIC_PROGRAMS = (
    *("bash", "sh", "awk", "find", "grep", "gzip", "hostname", "sed", "tar", "which", "xargs"),
    *("basename", "cat", "chmod", "cp", "cut", "date", "dirname", "echo", "env", "expr", "false", "head", "id"),
    *(
        "install",
        "ldd",
        "ln",
        "ls",
        "mkdir",
        "mktemp",
        "mv",
        "nice",
        "nohup",
        "printf",
        "readlink",
        "realpath",
        "rm",
        "seq",
    ),
    *("cksum", "sleep", "sort", "tail", "tee", "timeout", "touch", "tr", "true", "uname", "wc", "yes"),
    *("mount", "nsenter", "setpriv", "setsid", "taskset", "umount", "unshare"),
)
"""The programs that need no declaration, because even a minimal Debian has them."""

_OWN_FOLDER = os.path.join(sys.prefix, "bin") if sys.prefix != sys.base_prefix else None
MACHINE_PATH = os.pathsep.join(
    [
        *sorted(glob("/usr/lib/postgresql/*/bin"), reverse=True),
        *(folder for folder in os.get_exec_path() if folder != _OWN_FOLDER),
        "/usr/sbin",
    ]
)
"""Where the tools are. The virtual environment is left out, so that activating it does not change a run."""

_MISSING = "{name} is not installed ({tool.install})"


def require(name: str) -> str:
    """Put a tool of `TOOLS` on the PATH until the calling test or fixture ends, and return its first program's path.

    If the tool is not installed, the test is skipped, or fails in CI.
    """
    tool = TOOLS[name]
    if not is_installed(name):
        (pytest.fail if os.environ.get("CI") else pytest.skip)(_MISSING.format(name=name, tool=tool))
    if _restricted_path:
        _restricted_path.add(tool.programs)
    return find_program(tool.programs[0]) if tool.programs else ""


def is_expected(name: str) -> bool:
    """Return whether `require` would not skip. Use it to choose between a tool and a substitute."""
    return bool(os.environ.get("CI")) or is_installed(name)


def is_installed(name: str) -> bool:
    return all(map(find_program, TOOLS[name].programs)) and all(map(glob, TOOLS[name].files))


def find_program(program: str) -> str:
    """Return the path of a program on this machine, or an empty string."""
    found = (shutil.which(name, path=MACHINE_PATH) for name in ALTERNATIVES.get(program, [program]))
    return next(filter(None, found), "")


class RestrictedPath:
    """A folder of links to the programs that tests may run now. It is a plugin, to know which test or fixture asks."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._users = Counter[str]()
        self._callers: list[pytest.FixtureRequest | pytest.Item] = []
        (folder / "python3").symlink_to(os.path.realpath(sys.executable))
        for program in BASIC_PROGRAMS:
            if found := find_program(program):
                (folder / program).symlink_to(found)

    def add(self, programs: tuple[str, ...]) -> None:
        assert self._callers, "call `require` in a test or a fixture"
        for program in programs:
            self._users[program] += 1
            if self._users[program] == 1:
                (self._folder / program).symlink_to(find_program(program))
        self._callers[-1].addfinalizer(lambda: self._remove(programs))

    def _remove(self, programs: tuple[str, ...]) -> None:
        for program in programs:
            self._users[program] -= 1
            if not self._users[program]:
                (self._folder / program).unlink()

    def _on_behalf_of(self, caller: pytest.FixtureRequest | pytest.Item) -> Generator[None, object, object]:
        self._callers.append(caller)
        try:
            return (yield)
        finally:
            self._callers.pop()

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, request: pytest.FixtureRequest) -> Generator[None, object, object]:
        return (yield from self._on_behalf_of(request))

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_call(self, item: pytest.Item) -> Generator[None, object, object]:
        return (yield from self._on_behalf_of(item))


_restricted_path: RestrictedPath | None = None


@pytest.fixture(scope="session", autouse=True)
def restricted_path(pytestconfig: pytest.Config) -> Generator[None]:
    global _restricted_path
    # Servers that refuse to run as root must be able to read the folder, which rules out pytest's own.
    with tempfile.TemporaryDirectory(prefix="palm-path-", dir="/tmp") as folder, pytest.MonkeyPatch.context() as patch:
        os.chmod(folder, 0o755)
        _restricted_path = RestrictedPath(Path(folder))
        pytestconfig.pluginmanager.register(_restricted_path)
        patch.setitem(os.environ, "PATH", folder)
        yield


@pytest.hookimpl(trylast=True)
def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Print one line for each missing tool, and for each other reason to skip."""
    reasons = Counter[str]()
    for report in terminalreporter.stats.get("skipped", ()):
        reason = report.longrepr[2].removeprefix("Skipped: ")
        if reason.startswith("sim.postgres() needs"):  # PALM skips these tests itself, with advice for its users
            reason = _MISSING.format(name="postgres", tool=TOOLS["postgres"])
        reasons[reason] += 1
    if reasons:
        terminalreporter.section("skipped tests")
    for reason, count in reasons.most_common():
        terminalreporter.write_line(f"{count:4} {reason}")
