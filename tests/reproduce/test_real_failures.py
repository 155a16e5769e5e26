"""A real cluster fails, `palm reproduce` repeats each failure, and the written test passes once the bug is fixed."""

import os
import resource
import runpy
import shutil
import socket
import sqlite3
import subprocess
import sys
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from select import select

import psycopg
import pytest

import palm
from palm.process.palm_command import command, environment
from tests.released.trees import released
from tests.support import forked
from tests.support.cluster import wait_until
from tests.support.forking_cluster import forking_cluster

__all__ = ["released"]  # a fixture

NO_ERROR, SAME_ERROR, NO_VERDICT, ANOTHER_ERROR = range(4)
PIPELINE = ["orders.place", "orders.label", "billing.tax"]
LEAP_DAY = datetime(2024, 2, 29, 23, 59, 58, tzinfo=UTC).timestamp()
ON_LEAP_DAY = f"""
import datetime, time

class LeapDay(datetime.datetime):
    now = classmethod(lambda cls, zone: cls.fromtimestamp({LEAP_DAY}, zone))

import servers, types
servers.datetime = types.SimpleNamespace(datetime=LeapDay, UTC=datetime.UTC)
Billing = servers.Billing
"""
REDUCER = """
import os, palm

class Total(palm.ReduceServer):
    @palm.function(process=True)
    def add(self, one, other):
        os._exit(1)
"""
DJANGO_TASK = """
from palm.django import task
from shop.models import Order

@task(takes_context=True, retries=1, backoff=0.01)
def colour(context, order_id):
    assert context.attempt == 2
    return Order.objects.get(id=order_id).item.split()[1]

def seed(sim):
    Order.objects.create(address="ann@example.com", item="rope")
"""


@pytest.fixture(scope="module")
def production(tmp_path_factory):
    """A running cluster, whose variables are also those of the developer's shell."""
    folder = tmp_path_factory.mktemp("production")
    shutil.copy(Path(__file__).with_name("servers.py"), folder)
    (folder / "leap.py").write_text(ON_LEAP_DAY)
    resource.setrlimit(resource.RLIMIT_CORE, (0, resource.getrlimit(resource.RLIMIT_CORE)[1]))
    with pytest.MonkeyPatch.context() as patch, forking_cluster() as real:
        patch.setenv("PALM_JOURNAL", str(folder / "journal.db"))
        patch.setenv("PALM_ETCD", real.endpoint)
        patch.setenv("DATABASE", str(folder / "shop.db"))
        real.serve(script=f"{folder}/servers.py:Orders")
        real.billing = real.serve(script=f"{folder}/leap.py:Billing")
        yield real


@pytest.fixture(autouse=True)
def checkout(production, tmp_path, monkeypatch):
    """The developer's copy, which has another path and other line numbers."""
    monkeypatch.chdir(tmp_path)
    Path("servers.py").write_text("\n" + Path(__file__).with_name("servers.py").read_text())


def fail(route, payload, id, **options):
    with palm.Client() as client, pytest.raises(palm.MessageFailed):
        client.enqueue(route, payload, id=id, **options).result(timeout=120)


def run(arguments, code=0, input=""):
    done = forked.run(arguments, env=environment(), input=input, capture_output=True, text=True)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


def reproduce(arguments, code=SAME_ERROR, input=""):
    return run(command("reproduce", *arguments.split()), code, input)


def run_written_test():
    runpy.run_path("test_it.py")["test_message_succeeds"]()


def assert_fix_turns_test_green(error, bug, fix, file=Path("servers.py")):
    with pytest.raises(AssertionError, match=error):
        run_written_test()
    file.write_text(file.read_text().replace(bug, fix))
    run_written_test()


def execute(path, script=""):
    """Run SQL in an SQLite file, and return all its contents."""
    with closing(sqlite3.connect(path, timeout=60)) as database:
        database.executescript(script)
        return list(database.iterdump())


def test_third_stage_starts_with_its_own_input():
    fail(PIPELINE, "PT", "order-7")
    assert "palm reproduce --task order-7" in run(command("tasks", "show", "order-7"))
    output = reproduce("--task order-7 servers:Billing --pdb --write-test test_it.py", input="p order\nc\n")
    assert "{'country': 'PT', 'label': 'bought'}" in output and "orders.label" not in output
    assert "starts billing.tax" in output and "Traceback" in output and "holds the payload" in output
    assert "the same error: KeyError in billing.tax: 'PT'" in output
    assert_fix_turns_test_green("KeyError", '{"ES": 21}', '{"ES": 21, "PT": 23}')


def test_written_test_needs_no_fakes_for_later_stages():
    fail(["billing.tax", "billing.notify"], {"country": "PT"}, "first")
    reproduce("--task first servers.py --write-test test_it.py")
    assert os.stat("test_it.py").st_mode & 0o007 == 0  # it holds a payload from production
    assert_fix_turns_test_green("KeyError", '{"ES": 21}', '{"ES": 21, "PT": 23}')


def test_rule_about_the_date_fails_on_its_day():
    fail("billing.renew", "ann", "renewal")
    # Only the worker's function has seen the leap day.
    execute(os.environ["PALM_JOURNAL"], f"UPDATE palm_tasks SET finished_at = {LEAP_DAY} WHERE id = 'renewal'")
    Path("servers.py").write_text(Path("servers.py").read_text().replace("0.01", "30"))  # a retry would be in March
    reproduce("--task renewal servers.py:Billing --write-test test_it.py")
    assert_fix_turns_test_green("ValueError", ".replace(year=today.year + 1)", " + datetime.timedelta(365)")


def test_segfault_of_a_dead_letter_names_its_line(production):
    with palm.Client() as client, pytest.raises(palm.DeadLettered):
        client.call("billing.scan", b"\xff", headers={"user": "ann"}, timeout=120)
    wait_until(lambda: "billing.scan" in run(command("dlq", "ls")), 60, lambda: "the letter is not saved")
    assert "palm reproduce --letter 1" in run(command("dlq", "show", "1"))
    output = reproduce("--letter 1 servers.py --write-test test_it.py")
    assert "the same error: a crash in billing.scan" in output and " in scan\n" in output
    [id_and_headers] = [line for line in output.splitlines() if line.startswith("scanning")]
    assert id_and_headers in production.billing.output
    assert_fix_turns_test_green("Segmentation fault", "ctypes.string_at(0)", "image")


@pytest.mark.parametrize("database", ["sqlite", pytest.param("postgresql", marks=pytest.mark.long)])
def test_django_task_needs_its_row(production, tmp_path, database, request):
    shutil.copytree(Path(__file__).parents[2] / "examples/django_shop", tmp_path, dirs_exist_ok=True)
    Path("shop/colours.py").write_text(DJANGO_TASK)
    journal = "shop.sqlite3"
    if database == "postgresql":
        journal = request.getfixturevalue("postgres_url")
        options = psycopg.conninfo.conninfo_to_dict(journal)
        entry = {"ENGINE": "django.db.backends.postgresql", "NAME": options.pop("dbname"), "OPTIONS": options}
        with open("shop/settings.py", "a") as settings:
            print(f"DATABASES = {{'default': {entry}}}", file=settings)
    run([sys.executable, "manage.py", "migrate", "--run-syncdb"])
    enqueue = "from shop.colours import *; seed(None); print(colour.enqueue(1).id)"
    id = run([sys.executable, "manage.py", "shell", "-c", enqueue]).split()[-1]
    worker = production.start("palm_worker", script="manage.py")
    with palm.Client(journal=journal) as client, pytest.raises(palm.HandlerFailed):
        client.task(id).result(timeout=120)
    worker.interrupt()
    worker.wait()

    if database == "postgresql":  # PostgreSQL's own role for reading
        journal += f"{'&' if '?' in journal else '?'}options=-crole%3Dpg_read_all_data"
    arguments = f"--task {id} shop.colours --settings shop.settings --journal {journal}"
    if database == "postgresql":  # each run starts Django again, so only the long variant has this one
        output = reproduce(arguments, ANOTHER_ERROR)
        assert "DoesNotExist" in output and "table shop_order" in output and "palm_tasks" not in output
    output = reproduce(f"{arguments} --setup shop.colours:seed --write-test test_it.py --pdb", input="p -order_id\nq\n")
    assert "(Pdb) -1" in output
    assert_fix_turns_test_green("IndexError", "[1]", "[-1]", Path("shop/colours.py"))


def test_real_database_api_and_mail_server_stay_untouched(monkeypatch):
    before = execute(os.environ["DATABASE"], "CREATE TABLE blocked AS SELECT 'eve' AS address")
    fail("billing.notify", "ann@example.com", "mail")
    with socket.create_server(("127.0.0.1", 0)) as api, socket.create_server(("127.0.0.1", 0)) as mail:
        monkeypatch.setenv("API_PORT", str(api.getsockname()[1]))
        monkeypatch.setenv("MAIL_PORT", str(mail.getsockname()[1]))
        output = reproduce("--task mail servers.py --write-test tests/test_it.py", NO_ERROR)
        assert "1 passed" in run([sys.executable, "-m", "pytest", "-p", "no:django", "tests"])
        assert not select([api, mail], [], [], 0)[0]
    assert execute(os.environ["DATABASE"]) == before
    listed = output.partition("--setup:")[2]
    assert "table blocked" in listed and "/labels" in listed and "does not show the bug" in listed


@pytest.mark.long
def test_real_postgres_stays_untouched(postgres_url):
    fail("billing.archive", postgres_url, "archive")
    reproduce("--task archive servers.py --write-test test_it.py")
    assert_fix_turns_test_green("full", 'raise ValueError("full")', "pass")
    with psycopg.connect(postgres_url) as database:
        assert database.execute("SELECT COUNT(*) FROM archive").fetchall() == [(1,)]


def test_asyncpg_reaches_the_simulated_database_without_a_setup(postgres_url):
    fail("billing.count", postgres_url, "count")
    assert "the same error: ValueError in billing.count: 1 row" in reproduce("--task count servers.py")
    with psycopg.connect(postgres_url) as database:
        assert database.execute("SELECT COUNT(*) FROM counted").fetchall() == [(1,)]


def test_headers_reach_the_function_but_not_the_file():
    fail("billing.audit", b"'''\"\"\"\n\xff", "audit", headers={"token": "s3cret", "user": "ann"})
    output = reproduce("--task audit servers.py --write-test test_it.py --header user=bob")
    source = Path("test_it.py").read_text()
    assert "s3cret" not in source + output and "bob" in source and "the test needs those headers" in output
    with pytest.raises(AssertionError, match="needs one of the headers token"):
        run_written_test()


@pytest.mark.long
def test_split_task_starts_at_the_first_stage_only_without_its_input():
    fail(["orders.split", "billing.tax"], "PT", "parts")
    assert reproduce("--task parts servers.py:Billing").count("starts billing.tax") == 2
    fail(["orders.split", "orders.label", "billing.tax"], "PT", "together")
    assert "starts orders.split" in reproduce("--task together servers.py:Billing servers.py:Orders")
    assert "needs the server 'billing'" in reproduce("--task together servers.py:Orders", NO_VERDICT)


@pytest.mark.parametrize(
    ("how", "code", "text"),
    [
        ("exit", ANOTHER_ERROR, "ended itself"),
        pytest.param("swallow", NO_VERDICT, "servers.py", marks=pytest.mark.long),
    ],
)
def test_code_does_not_see_the_variables_of_the_cluster(how, code, text):
    fail("billing.misbehave", how, how)
    assert text in reproduce(f"--task {how} servers.py", code)


@pytest.mark.long
def test_crash_in_a_reduction_gets_no_verdict(production):
    Path("total.py").write_text(REDUCER)
    for _ in range(2):
        production.serve(script=f"{Path.cwd()}/total.py:Total")
    with palm.Client(journal="letters.db", timeout=120) as client, pytest.raises(palm.DeadLettered):
        list(client.map(["ES", "PT"], ["orders.place", "total.add"]))
    listing = command("dlq", "ls", "--journal", "letters.db")
    wait_until(lambda: "total.add" in run(listing), 60, lambda: "the letter is not saved")
    assert "before the reduction" in reproduce("--letter 1 --journal letters.db servers.py total.py", NO_VERDICT)


@pytest.mark.long
def test_crash_at_import_is_not_the_crash_of_the_task():
    fail("billing.scan", b"", "scan")
    reproduce("--task scan servers.py")
    Path("broken.py").write_text("import ctypes; ctypes.string_at(0)")
    assert "before any function" in reproduce("--task scan broken.py", NO_VERDICT)


@pytest.mark.long
@pytest.mark.parametrize(
    "release", ["334e9b3d", "b3be1ae2", "c0e285a0", "95bdca75", "17c15eb6", "5bec54d8", "7a91420c", "7f0e7223"]
)
def test_journal_of_an_earlier_release_is_not_upgraded(production, released, tmp_path, monkeypatch):
    monkeypatch.setenv("PALM_JOURNAL", str(tmp_path / "old.db"))
    worker = production.start("run", "servers.py:Billing", "--name", "old", script=released)
    worker.wait_for("serves at")
    old = [sys.executable, released, "tasks"]
    subprocess.run([*old, "enqueue", "old.tax", '{"country": "PT"}', "--id", "old"], check=True)
    wait_until(lambda: b"KeyError" in subprocess.check_output([*old, "show", "old"]), 60, lambda: worker.output)
    worker.interrupt()
    worker.wait()
    before = execute("old.db")
    assert "under the name 'old'" in reproduce("--task old servers.py:Billing")
    assert "no dead letter 1" in reproduce("--letter 1 servers.py", NO_VERDICT)
    assert execute("old.db") == before


@pytest.mark.short
def test_wrong_requests_name_their_cause():
    with palm.Client() as client:
        client.enqueue("orders.place", "ES", id="later", delay=3600)
        client.enqueue("orders.place", "ES", id="cancelled", delay=3600).cancel()
    for arguments, cause in {
        "--task later": "is waiting",
        "--task cancelled": "nothing to reproduce",
        "--task nothing": "there is no task",
        "--task later --journal missing.db": "does not exist",
        "--task later --write-test servers.py": "exists",
    }.items():
        assert cause in reproduce(f"{arguments} servers.py", NO_VERDICT)
    assert not Path("missing.db").exists()


@pytest.mark.long
def test_busy_loop_ends_with_its_stack():
    fail("billing.misbehave", "spin", "spin")
    Path("limit.py").write_text("import __main__\ndef lower(sim): __main__.MAX_CPU_S = 3")
    output = reproduce("--task spin servers --setup limit:lower", ANOTHER_ERROR)
    assert "a hang in billing.misbehave" in output and " in misbehave\n" in output
