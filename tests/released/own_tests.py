"""Run releases' own tests of public behaviour against the working tree, by default those of the last two.

    python -m tests.released.own_tests [--skip-repeated] [COMMIT ...] [-- PYTEST ARGUMENTS]

`--skip-repeated` leaves out a release's test files that the next release, or else the working tree, has kept unchanged.

A failure counts unless `accepted.py` lists the test, or the test also fails on the release's own code, as it may with
today's libraries. Releases before 0.4.0 are compared with 0.4.0 instead, because the changelog has their differences.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.released.accepted import ACCEPTED
from tests.released.repeated import repeated_files
from tests.released.test_together import RELEASES, ROOT

OLDEST_JUDGE = RELEASES.index("b3be1ae2")

NOT_BEHAVIOUR = (
    *("bench", "browser", "budgets", "cluster", "core", "fuzz", "golden", "hosts", "languages", "released", "typing"),
    *("scenarios", "test_api.py", "test_deploy.py", "test_docs.py", "test_elsewhere.py", "test_house.py"),
    *("test_ci.py", "test_lock.py", "test_portability.py", "wire", "net/test_shortcuts.py"),
    "manual/test_docs.py",  # `test_docs.py` up to 0.11.0
)
"""The tests of the repository, of costs, of internals, and of other languages' libraries, which have their own."""

REWRITTEN = [id for difference in ACCEPTED for id in difference.rewritten_tests]

KNOWS_INTERNALS = {
    "b3be1ae2": ["tests/client/test_signals.py::test_handler_that_raises_between_functions_fails_no_message"],
    "22b156fa": ["tests/django/test_django.py::test_model"],  # its inner process calls methods of `TaskTable`
}
"""The tests that name PALM's functions in a way that `public_only.py` cannot see."""

DJANGO_PROJECT = "tests/django/project/"
"""One released test runs the tests of this folder in a pytest process of its own."""

PLAIN_START = """
def start_palm(arguments, stdin, out, errors, host=None):
    command = [sys.executable, "-P", "-m", "palm", *arguments]
    return subprocess.Popen(command, stdin=stdin or subprocess.DEVNULL, stdout=out, stderr=errors)
"""


def main(arguments: list[str]) -> int:
    split = arguments.index("--") if "--" in arguments else len(arguments)
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("releases", nargs="*", default=RELEASES[-2:], metavar="COMMIT")
    parser.add_argument("--skip-repeated", action="store_true", help="leave out the files that a later tree has kept")
    args = parser.parse_args(arguments[:split])
    regressions = []
    for release in args.releases:
        options = arguments[split + 1 :] or ["--numprocesses=5"]
        if args.skip_repeated:
            repeated = files_kept_after(release)
            print(f"{release}: leaving out {len(repeated)} test files that a later tree has kept", flush=True)
            options += [f"--ignore={file}" for file in repeated]
        regressions += [f"{release} {test}" for test in regressions_since(release, options)]
    print(*regressions, f"{len(regressions)} released tests fail without an accepted difference", sep="\n")
    return bool(regressions)


def files_kept_after(release: str) -> list[Path]:
    with tempfile.TemporaryDirectory() as earlier, tempfile.TemporaryDirectory() as later:
        extract(release, Path(earlier), "tests")
        if release == RELEASES[-1]:
            return repeated_files(Path(earlier), ROOT)
        extract(RELEASES[RELEASES.index(release) + 1], Path(later), "tests")
        return repeated_files(Path(earlier), Path(later))


def regressions_since(release: str, options: list[str]) -> list[str]:
    options = [*options, *(f"--deselect={test}" for test in KNOWS_INTERNALS.get(release, ()))]
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        folder.chmod(0o755)  # like an installation; in a private folder, root would load all of PALM at once
        extract(release, folder)
        configure_django_project(folder)
        allow_new_metrics(folder)
        disable_adaptive_window(folder)
        replace_fork_server(folder)
        shutil.rmtree(folder / "palm")
        shutil.copytree(ROOT / "palm", folder / "palm")
        failed = [test for test in failed_tests(folder, options) if not is_accepted(test)]
        if not failed:
            return []
        shutil.rmtree(folder / "palm")
        extract(RELEASES[max(RELEASES.index(release), OLDEST_JUDGE)], folder, "palm")
        (only := folder / "only.txt").write_text("\n".join(failed))
        failed_before = failed_tests(folder, options, PALM_ONLY_TESTS=str(only))
        return [test for test in failed if test not in failed_before]


def configure_django_project(folder: Path) -> None:
    """Make the inner pytest process, too, run only the public tests without an accepted difference."""
    if (settings := folder / DJANGO_PROJECT / "pytest.ini").exists():
        rewritten = [id for id in REWRITTEN if id.startswith(DJANGO_PROJECT)]
        deselect = "".join(f" --deselect={id.removeprefix(DJANGO_PROJECT)}" for id in rewritten)
        settings.write_text(f"{settings.read_text()}addopts = -p public_only{deselect}\n")


def allow_new_metrics(folder: Path) -> None:
    """Require the metrics that the release's manual lists, instead of exactly those."""
    if (test := folder / "tests/gateway/test_prometheus.py").exists():
        test.write_text(test.read_text().replace(".read_text())) == exported", ".read_text())) <= exported"))


def disable_adaptive_window(folder: Path) -> None:
    """Keep gRPC's client from buffering a varying number of results, which a test counts against the gateway."""
    if (test := folder / "tests/gateway/test_stubs.py").exists():
        options = '[("grpc.max_receive_message_length", -1)]) as opened'
        test.write_text(test.read_text().replace(options, '[("grpc.http2.bdp_probe", 0), ' + options[1:]))


def replace_fork_server(folder: Path) -> None:
    """Make the tests of 0.2.0 start `palm` as users do. Their faster way depends on that release's internals."""
    helpers = folder / "tests/support/cluster.py"
    if "palm.net.fork_server" in (source := helpers.read_text()):
        helpers.write_text(source + PLAIN_START)


def extract(release: str, folder: Path, *paths: str) -> None:
    archive = subprocess.check_output(["git", "-C", ROOT, "archive", release, *paths])
    subprocess.run(["tar", "-x", "-C", folder], input=archive, check=True)


def failed_tests(folder: Path, options: list[str], **environment: str) -> list[str]:
    """Run the public tests in `folder` with the package `palm` of that folder."""
    shutil.copy(Path(__file__).with_name("public_only.py"), folder)
    (report := folder / "failed.txt").unlink(missing_ok=True)
    command = [sys.executable, "-m", "pytest", "-q", "--tb=short", "--continue-on-collection-errors"]
    command += ["-p", "public_only", "-p", "no:anyio", "-p", "no:django", "-m", "not long and not containers"]
    command += [f"--ignore=tests/{name}" for name in NOT_BEHAVIOUR]
    environment |= {"PYTHONPATH": str(folder), "PALM_FAILED_TESTS": str(report)}
    run = subprocess.run([*command, *options], cwd=folder, env=os.environ | environment)
    if run.returncode not in (0, 1):
        raise SystemExit(f"pytest could not run the release's tests: exit status {run.returncode}")
    return report.read_text().splitlines()


def is_accepted(test: str) -> bool:
    return test in REWRITTEN or test.partition("[")[0] in REWRITTEN


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
