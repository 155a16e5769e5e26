"""Runs the previous release's manual with the tests that run the working tree's.

Those tests find the manual relative to their own files, so a copy of them runs in a folder that has the release's.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

import pytest

from tests.released.trees import PREVIOUS, ROOT, extract
from tests.support.pages import code_blocks
from tests.support.tools import MACHINE_PATH

MANUAL = ("README.md", "docs", "examples")

_DOCS, _GUIDES = "tests/manual/test_docs.py::", "tests/manual/test_guides.py::"
_PAGE = _DOCS + "test_examples_return_the_values_in_their_comments"
_GUIDE = _GUIDES + "test_commands_print_what_the_guide_shows"
_LOGGING, _PROPERTIES = "tests/manual/test_logging_recipes.py::", "tests/manual/test_property_tests.py::"
_WEB_SERVICE = "tests/manual/test_web_service.py"
_MODELS = "examples/testing/models/test_models.py"
_MODEL_NAMES = {
    "append_log": "Log",
    "lease": "Leases",
    "order_service": "Orders",
    "redis_queue": "Queue",
    "seat_hold": "Seat",
    "transfers": "Bank",
    "unique_ids": "Ids",
}


def fixed_model(name: str) -> str:
    return f"{_MODELS}::test_fixed_server[{name}UnderFaults]"


CHECKS_OF_ALL_PAGES = [
    _DOCS + "test_quoted_subcommands_and_options_exist",
    "tests/manual/test_helper_arguments.py::test_each_call_in_the_manual_fits_its_signature",
]
"""The tests that also read inline code, and the blocks that no test runs."""

RUNNERS = {
    "README.md": [
        _DOCS + "test_the_server_of_the_readme_answers_its_call",
        _PROPERTIES + "test_example_of_the_readme_gives_the_shown_report",
        _PROPERTIES + "test_first_fix_of_the_readme_gives_the_shown_report",
        _PROPERTIES + "test_model_of_the_readme_finds_the_bug",
    ],
    "docs/both-worlds.md": [_WEB_SERVICE],
    "docs/capacity.md": [_GUIDES + "test_a_recording_becomes_a_plan"],
    "docs/check.md": [
        "tests/testing/server_check/test_command.py::test_example_prints_the_output_on_its_page[docs/check.md]"
    ],
    "docs/clients.md": [f"{_PAGE}[clients]", _DOCS + "test_the_asyncio_example_of_the_clients_page_runs"],
    "docs/direct-jobs.md": [f"{_PAGE}[direct-jobs]"],
    "docs/django.md": [_GUIDES + "test_django_worker_runs_the_tasks_of_an_order"],
    "docs/file-jobs.md": [f"{_PAGE}[file-jobs]"],
    "docs/from-beam-spark.md": [f"{_PAGE}[from-beam-spark]"],
    "docs/from-celery-dask-ray.md": [f"{_PAGE}[from-celery-dask-ray]", "tests/manual/test_celery_page.py"],
    "docs/from-grpc.md": ["tests/gateway/test_stubs.py::test_server_on_the_page_answers_its_stub"],
    "docs/from-pylm.md": [f"{_PAGE}[from-pylm]"],
    "docs/functions.md": [f"{_PAGE}[functions]", _LOGGING + "test_sentry_receives_exceptions_and_refused_arguments"],
    "docs/gateway.md": ["tests/gateway/test_page_in_docs.py"],
    "docs/getting-started.md": ["tests/manual/test_getting_started.py"],
    "docs/languages.md": [_GUIDES + "test_python_calls_the_javascript_server"],
    "docs/middleware.md": [f"{_PAGE}[middleware]"],
    "docs/monitoring.md": [
        f"{_GUIDE}[monitoring]",
        _LOGGING + "test_own_metrics_add_up_over_workers_and_outlast_a_restart",
    ],
    "docs/named-jobs.md": [f"{_PAGE}[named-jobs]"],
    "docs/operations.md": [
        f"{_GUIDE}[operations]",
        _LOGGING + "test_plain_formatter_has_the_task",
        _LOGGING + "test_structlog_has_the_task",
    ],
    "docs/payloads.md": [f"{_PAGE}[payloads]"],
    "docs/property-tests.md": [
        _PROPERTIES + "test_each_test_of_the_guide_fails_until_the_bug_is_fixed",
        _PROPERTIES + "test_model_of_the_guide_finds_the_bug_and_gives_the_shown_report",
        _PROPERTIES + "test_refusing_model_and_fake_provider_of_the_guide_accept_a_correct_server",
    ],
    "docs/recipes.md": [f"{_PAGE}[recipes]", "tests/manual/test_recipes.py"],
    "docs/restarts.md": [f"{_GUIDE}[restarts]"],
    "docs/scenarios.md": [
        _DOCS + "test_example_of_the_scenarios_page_passes",
        _DOCS + "test_script_and_chaos_of_the_scenarios_page_fit_its_example",
    ],
    "docs/security.md": [f"{_GUIDE}[security]"],
    "docs/servers.md": [f"{_PAGE}[servers]"],
    "docs/simulated-services.md": [_DOCS + "test_example_of_the_page_on_simulated_services_passes"],
    "docs/sources-and-sinks.md": [f"{_PAGE}[sources-and-sinks]"],
    "docs/store.md": [f"{_PAGE}[store]"],
    "docs/streams.md": [f"{_PAGE}[streams]"],
    "docs/suite-check.md": [
        "tests/testing/suite_check/test_django.py::test_manage_py_runs_the_check_with_the_projects_own_runner"
    ],
    "docs/tables.md": [f"{_PAGE}[tables]", "tests/manual/test_tables_guide.py"],
    "docs/tasks.md": [f"{_PAGE}[tasks]"],
    "docs/testing.md": [_DOCS + "test_examples_of_the_testing_page_pass"],
    "docs/tutorial.md": ["tests/manual/test_tutorial.py"],
    "docs/web-applications.md": ["tests/testing/web/test_guide.py"],
    "docs/web-service.md": [_WEB_SERVICE],
    "examples/batch": ["tests/connectors/test_examples.py"],
    "examples/chat": ["examples/chat", "tests/manual/test_chat_example.py"],
    "examples/django_shop": [
        "tests/django/test_django.py::test_example_passes_its_tests",
        "tests/django/test_scenario.py",
    ],
    "examples/embed": ["examples/embed"],
    "examples/redis_streams": ["tests/connectors/test_examples.py"],
    "examples/spring_shop": [],  # its build names the release's version of the Java library
    "examples/tasks": ["examples/tasks"],
    "examples/testing": [],  # its tests take many minutes, so each file has its own
    "examples/testing/django_bank": ["examples/testing"],
    "examples/testing/tickets": ["examples/testing/tickets"],
    "examples/testing/models/test_models.py": [_MODELS],
    **{f"examples/testing/models/{file}.py": [fixed_model(name)] for file, name in _MODEL_NAMES.items()},
    **{
        f"examples/testing/{prefix}{name}.py": [f"examples/testing/test_{name}.py"]
        for name in ("jars", "loyalty", "shop")
        for prefix in ("", "test_")
    },
    "examples/testing/test_word_server.py": ["examples/testing/test_word_server.py"],
    "examples/web": ["examples/web", _WEB_SERVICE],
}
"""The tests that run each page or folder. The other folders of `examples` have `DEFAULT_RUNNER`."""

DEFAULT_RUNNER = "tests/manual/test_examples.py::test_the_example_in_the_simulator"

PAGES_WITH_EXAMPLES_IN_TABLES = ("docs/from-celery-dask-ray.md",)


def make_checkout(folder: Path) -> None:
    """Give `folder` the release's manual, a copy of the tests, and links to the other files of the working tree."""
    extract(PREVIOUS, folder, *MANUAL)
    shutil.copytree(ROOT / "tests", folder / "tests", ignore=shutil.ignore_patterns("__pycache__"))
    for path in ROOT.iterdir():
        if path.name not in (*MANUAL, "tests", "palm") and not path.name.startswith("."):
            (folder / path.name).symlink_to(path)


def runners_in(checkout: Path) -> dict[str, list[str]]:
    folders = [f"examples/{path.name}" for path in sorted(checkout.glob("examples/*")) if path.is_dir()]
    return {folder: [DEFAULT_RUNNER] for folder in folders} | RUNNERS


def is_unchanged(source: str, checkout: Path) -> bool:
    """Whether the working tree has the same examples in this page or folder, so that its own tests run them."""
    old, new = checkout / source, ROOT / source
    if old.is_dir():
        pairs = [(file, new / file.relative_to(old)) for file in old.rglob("*") if file.is_file()]
        return all(twin.is_file() and twin.read_bytes() == file.read_bytes() for file, twin in pairs)
    if not new.exists():
        return False
    before, now = old.read_text(encoding="utf-8"), new.read_text(encoding="utf-8")
    is_all_code = source in PAGES_WITH_EXAMPLES_IN_TABLES or old.suffix == ".py"
    return before == now if is_all_code else code_blocks(before) == code_blocks(now)


def runners_of_changed_examples(checkout: Path, prefixes: tuple[str, ...] = MANUAL) -> list[str]:
    runners = {source: tests for source, tests in runners_in(checkout).items() if source.startswith(prefixes)}
    return [test for source in runners if not is_unchanged(source, checkout) for test in runners[source]]


def run(checkout: Path, tests: Iterable[str], *options: str) -> tuple[set[str], str]:
    """Run tests in the checkout, with the working tree's package. Return the ids of those that fail, and the output."""
    command = [sys.executable, "-m", "pytest", "-q", "-rfE", "--tb=short", "-p", "no:anyio", "-p", "no:django"]
    command += [f"--basetemp={checkout}-temporary", *options, *dict.fromkeys(tests)]
    variables = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    variables |= {"PYTHONPATH": str(ROOT), "PATH": MACHINE_PATH}  # the inner run restricts the PATH again
    done = subprocess.run(command, cwd=checkout, env=variables, capture_output=True, text=True)
    output = done.stdout + done.stderr
    summary = output.rpartition("short test summary info")[2]
    failed = set(re.findall(r"(?m)^(?:FAILED|ERROR) (\S+)", summary)) if done.returncode else set()
    expected = [pytest.ExitCode.TESTS_FAILED] if failed else [pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED]
    assert done.returncode in expected, output
    return failed, output
