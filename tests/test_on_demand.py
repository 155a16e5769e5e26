"""Public names are imported on first use. These tests need new interpreters, because pytest has loaded everything."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from textwrap import dedent

import pytest

import palm
import palm.public
from palm import on_demand
from tests.support.cluster import cluster

MAX_MODULES = 350
"""The bound on PALM's modules in a script that makes one call. Before you raise it, look for an import to avoid."""

LOADED = "print(*(name for name in list(sys.modules) if name.startswith('palm.')))"

LOAD_THE_REST = """
from palm import on_demand
before = set(sys.modules)
for names in (*on_demand.NAMES.values(), ["user_transaction"]):
    for name in names:
        getattr(on_demand, name)
print(*set(sys.modules) - before)
"""


def output_of(*parts: str) -> str:
    as_ordinary_user = "import os; os.geteuid = lambda: 1000"  # root loads everything from a private checkout
    program = "\n".join([as_ordinary_user, "import sys, palm", *map(dedent, parts)])
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=120)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout.strip()


def test_one_call_loads_a_bounded_number_of_modules() -> None:
    with cluster() as made:
        made.serve("--name", "letters")
        loaded = output_of(f"palm.Client({made.endpoint!r}).call('letters.echo', b'a')", LOADED).split()
    assert len(loaded) <= MAX_MODULES
    assert not {"palm.connectors", "palm.named_jobs.run", "palm.tasks.operations", "palm.public"} & set(loaded)


def test_names_are_those_that_type_checkers_see() -> None:
    assert all(getattr(palm, name) is getattr(palm.public, name) for name in palm.__all__)


@pytest.mark.parametrize("module", ["palm.eager", "palm.cli.run", "palm.scenario.run.simulation"])
def test_servers_and_simulations_leave_nothing_to_load_later(module: str) -> None:
    """A server's files may be upgraded while it runs, and a simulation patches the modules that an import uses."""
    assert output_of(f"import {module}", LOAD_THE_REST) == ""


def test_gateway_leaves_nothing_to_load_later() -> None:
    start = """
        import palm.cli.main, palm.gateway.serve

        async def return_at_once(*arguments, **options):
            pass

        palm.gateway.serve.serve = return_at_once
        assert palm.cli.main.main(["gateway", "--etcd", "127.0.0.1:1"]) == 0
    """
    assert output_of(start, LOAD_THE_REST) == ""


def test_type_hints_resolve_before_their_classes_are_loaded() -> None:
    program = """
        from typing import get_type_hints
        methods = palm.Client.task, palm.AsyncClient.task, palm.RegisteredServer.aget_task, palm.Client.schedules
        print(*(get_type_hints(method)["return"].__name__ for method in methods))
    """
    assert output_of(program) == "Task AsyncTask AsyncTask list"


def test_working_directory_is_noted_with_the_first_name() -> None:
    program = """
        import os
        palm.PalmError
        folder = os.getcwd()
        os.chdir("/")
        print(palm.run_server.__globals__["_INITIAL_DIRECTORY"] == folder)
    """
    assert output_of(program) == "True"


def test_modules_do_not_keep_the_date_classes_that_a_test_has_patched_in() -> None:
    """freezegun does this, and jobs of later tests could not write dates."""
    program = """
        import datetime, gc
        palm.Client
        from unittest import mock
        fakes = {name: type("Fake", (getattr(datetime, name),), {}) for name in ("date", "datetime")}
        with mock.patch.multiple(datetime, **fakes):
            for name in dir(palm):
                getattr(palm, name)
            assert (datetime.date, datetime.datetime) == tuple(fakes.values())
        holders = gc.get_referrers(*fakes.values())
        print([name for name, module in sys.modules.items() if any(vars(module) is holder for holder in holders)])
    """
    assert output_of(program) == "[]"


@pytest.mark.parametrize("library", ["unittest", "pytest", "django"])
def test_first_name_leaves_nothing_to_load_under_the_patches_of_a_test(library: str) -> None:
    """After a test had used `palm.Files` under pyfakefs, every job of the later tests failed."""
    assert output_of(f"import {library}", "palm.Client", LOAD_THE_REST) == ""


def test_patch_of_datetime_that_starts_during_an_import_stays() -> None:
    """The audit hook stands for another thread."""
    program = """
        import datetime
        palm.Client
        fake = type("Fake", (datetime.date,), {})

        def patch(event, arguments):
            if event == "import" and arguments[0] == "palm.tasks.table":
                datetime.date = fake

        sys.addaudithook(patch)
        palm.on_demand.TaskOperations
        print(datetime.date is fake)
    """
    assert output_of(program) == "True"


def test_import_fails_plainly_while_an_upgrade_has_removed_the_files() -> None:
    program = """
        palm.__path__.clear()
        try:
            import palm.errors
        except ModuleNotFoundError:
            print("not found")
    """
    assert output_of(program) == "not found"


def test_threads_can_use_different_names_at_once() -> None:
    program = """
        from concurrent.futures import ThreadPoolExecutor
        sys.setswitchinterval(1e-4)
        with ThreadPoolExecutor(len(palm.__all__)) as pool:
            print(len(list(pool.map(lambda name: getattr(palm, name), palm.__all__))))
    """
    assert output_of(program) == str(len(palm.__all__))


@pytest.mark.parametrize("name", ["Files", "Kafka", "Merge", "Query", "Table", "Run"])
def test_no_module_is_locked_before_a_package_that_pickles_name(name: str) -> None:
    """A thread that unpickles a connector locks them in the other order, so one thread got a `_DeadlockError`."""
    program = f"""
        from importlib._bootstrap import _module_locks

        class Spy:
            def find_spec(package, path, target=None):
                if package in ("palm.connectors.files", "palm.connectors.kafka", "palm.named_jobs.merge"):
                    print(*(module for module in _module_locks if module.startswith(package + ".")))

        sys.meta_path.insert(0, Spy)
        palm.{name}
    """
    assert output_of(program) == ""


def test_fork_waits_for_the_import_of_another_thread() -> None:
    """The child would otherwise inherit the lock of a half-imported module."""
    program = """
        import os, signal, threading, warnings
        warnings.simplefilter("ignore", DeprecationWarning)  # Python 3.12 warns of forks with threads
        palm.Client
        is_importing, is_forking = threading.Event(), threading.Event()

        def pause(event, arguments):
            if event == "import" and arguments[0] == "palm.tasks.table":
                is_importing.set()
                is_forking.wait()

        sys.addaudithook(pause)
        os.register_at_fork(before=is_forking.set)
        threading.Thread(target=lambda: palm.Task).start()
        assert is_importing.wait(60)
        if os.fork() == 0:
            signal.alarm(60)
            os._exit(palm.Task.__name__ != "Task" or palm.Files.__name__ != "Files")
        print(os.wait()[1])
    """
    assert output_of(program) == "0"


def test_first_task_can_be_enqueued_at_exit(tmp_path) -> None:
    program = f"""
        import atexit
        palm.Client(ENDPOINT).close()

        @atexit.register
        def enqueue():
            with palm.Client(ENDPOINT, journal={str(tmp_path / "journal.db")!r}) as client:
                print(client.enqueue("shop.bill", b"", id="last").id, palm.Files.__name__)
    """
    with cluster() as made:
        assert output_of(f"ENDPOINT = {made.endpoint!r}", program) == "last Files"


@pytest.mark.parametrize(
    "client", ["palm.Client(ENDPOINT, journal=os.environ.pop('PALM_JOURNAL'))", "palm.Client(ENDPOINT)"]
)
def test_client_with_a_journal_uses_tasks_after_palms_files_have_become_unreadable(
    client, tmp_path, monkeypatch
) -> None:
    monkeypatch.setenv("PALM_JOURNAL", str(tmp_path / "journal.db"))
    program = f"""
        import os
        client = {client}
        for name, module in list(sys.modules.items()):
            if name.startswith("palm"):
                vars(module).get("__path__", []).clear()
        client.enqueue("shop.bill", {{"order": 1}}, id="first")
        print(client.task("first").id, len(client.tasks()), client.schedules())
    """
    with cluster() as made:
        assert output_of(f"ENDPOINT = {made.endpoint!r}", program) == "first 1 []"


def test_client_loads_tasks_once_it_has_opened_the_default_journal(tmp_path, monkeypatch) -> None:
    monkeypatch.delenv("PALM_JOURNAL", raising=False)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    assert "palm.tasks.handles" in output_of("palm.Client().named_jobs", LOADED).split()


def test_loaded_name_stays_usable_if_django_is_imported_and_palms_files_become_unreadable() -> None:
    program = "palm.Client; import django; palm.__path__.clear(); print(palm.PalmError.__name__)"
    assert output_of(program) == "PalmError"


@pytest.mark.parametrize(
    ("user", "path", "mode", "loads_everything"),
    [
        (0, Path(on_demand.__file__), 0o644, False),
        (0, Path(on_demand.__file__), 0o640, True),
        (0, Path(on_demand.__file__).parent, 0o711, True),
        (0, Path(on_demand.__file__).parents[2], 0o700, True),
        (0, Path(subprocess.__file__).parents[1], 0o700, False),
        (1000, Path(on_demand.__file__).parents[2], 0o700, False),
    ],
)
def test_root_loads_everything_if_setuid_would_make_imports_fail(user, path, mode, loads_everything) -> None:
    program = f"""
        import pathlib

        def stat_with_mode(path, **options):
            real_mode, *rest = os.stat(path, **options)
            return os.stat_result([real_mode & ~0o777 | ({mode} if str(path) == {str(path)!r} else 0o755), *rest])

        pathlib.Path.stat, os.geteuid = stat_with_mode, lambda: {user}
        palm.Client
    """
    assert (output_of(program, LOAD_THE_REST) == "") == loads_everything


def test_command_line_does_not_import_the_module_that_imports_it() -> None:
    assert "palm.public" not in output_of("import palm.cli.run", LOADED).split()


@pytest.mark.long
@pytest.mark.parametrize("name", [names[0] for names in on_demand.NAMES.values()])
def test_each_module_can_be_the_first(name: str) -> None:
    assert output_of(f"from palm import on_demand; print(on_demand.{name}.__name__)") == name
