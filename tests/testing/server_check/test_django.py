"""A Django project's tasks are checked with no set-up code but seed rows."""

import shutil
from pathlib import Path

import pytest

from tests.support.tools import require

SEED = """
from shop.models import Order

def rows(sim):
    Order.objects.create(address="ann@example.com", item="rope")
"""
TASKS = """
import palm.django
from palm.django import task
from shop.models import Order

@task
def extend(order_id):
    order = Order.objects.get(id=order_id)
    order.item += "!"
    order.save()

@task(takes_context=True)
def delegate(context, order_id: int):
    extend.enqueue(order_id)

@task
def find(name: str):
    Order.objects.get(item=name)
"""
SERVER = """
import django
django.setup()
import palm.django
from shop.racy import extend

class Front(palm.django.Server):
    @palm.rpc
    def delegate(self, order_id: int) -> None:
        extend.enqueue(order_id)
"""
POSTGRES = """
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "shop", "HOST": "127.0.0.1", "PORT": %s}}
"""
DUMMY = """
PACKAGE = "django_tasks" if django.VERSION < (6,) else "django.tasks"
TASKS = {"default": {"BACKEND": f"{PACKAGE}.backends.dummy.DummyBackend"}}
"""


@pytest.fixture
def check_shop(check, tmp_path):
    shutil.copytree(Path(__file__).parents[3] / "examples/django_shop/shop", tmp_path / "shop")
    for name, code in (("seed.py", SEED), ("shop/racy.py", TASKS), ("server.py", SERVER)):
        (tmp_path / name).write_text(code)
    yield lambda *arguments: check(*arguments, "--settings", "shop.settings", "--setup", "seed:rows", "--json")
    assert not (tmp_path / "shop.sqlite3").exists()


def racing(function):
    return ["--call", function, '{"order_id": 1}'] * 2 + ["--replay", "0"]


@pytest.mark.parametrize(
    ("target", "function"),
    [
        ("shop.racy", "extend"),
        pytest.param("shop/racy.py", "delegate", marks=pytest.mark.long),
        pytest.param("server.py", "delegate", marks=pytest.mark.long),
    ],
)
def test_race_in_a_task_is_found(check_shop, target, function):
    done = check_shop(target, *racing(function))
    assert done.report and [error["kind"] for error in done.report["errors"]] == ["race"], done.stdout + done.stderr


@pytest.mark.long
def test_race_in_a_task_is_found_on_postgres(check_shop, tmp_path, service_port):
    require("postgres")
    with (tmp_path / "shop/settings.py").open("a") as settings:
        settings.write(POSTGRES % service_port)
    done = check_shop("shop.racy", *racing("delegate"))
    assert done.report and [error["kind"] for error in done.report["errors"]] == ["race"], done.stdout + done.stderr


@pytest.mark.long
def test_task_of_another_backend_is_not_checked(check_shop, tmp_path):
    with (tmp_path / "shop/settings.py").open("a") as settings:
        settings.write(DUMMY)
    done = check_shop("shop.racy", "--max-runs=8")
    assert "shop.racy.extend did not run" in done.report["not_checked"]["delegate"], done.stdout + done.stderr
    assert done.report["examples"]["find"].endswith("""{"name": "a"}'"""), "it took a migration's name"


@pytest.mark.long
def test_server_that_enqueues_nothing_gets_no_workers(check_shop, tmp_path):
    """The stand-in for `start_workers` works once, for the rehearsal of the set-up."""
    with (tmp_path / "shop/settings.py").open("a") as settings:
        settings.write('TASKS = {"default": {"BACKEND": "palm.django.Backend"}}  # without schedules')
    limit = "import palm.django.testing as testing\ncalls = iter([None])\n"
    limit += "testing.start_workers = lambda *args, take=calls.__next__, **options: take()\n"
    (tmp_path / "server.py").write_text(SERVER.replace("extend.enqueue(order_id)", "pass") + limit)
    done = check_shop("server.py", "--only-required")
    assert done.returncode == 0, done.stdout + done.stderr


IN_TRANSACTION = """
    @palm.rpc
    def order(self, order_id: int) -> None:
        with django.db.transaction.atomic():
            self.enqueue("front.count", {}, connection=django.db.connection.connection)

    @palm.rpc
    def count(self) -> None:
        self.store.put("n", b"%d" % (int(self.store.get("n") or 0) + 1))
"""


@pytest.mark.long
def test_server_enqueues_its_own_task_on_djangos_connection(check_shop, tmp_path, service_port):
    require("postgres")
    with (tmp_path / "shop/settings.py").open("a") as settings:
        settings.write(POSTGRES % service_port + 'TASKS = {"default": {"BACKEND": "palm.django.Backend"}}')
    (tmp_path / "server.py").write_text(SERVER + IN_TRANSACTION)
    report = check_shop("server.py", *racing("order")).report
    assert [error["kind"] for error in report["errors"]] == ["race"]


@pytest.mark.long
def test_mistake_in_the_seed_rows_is_named(check_shop, tmp_path):
    (tmp_path / "seed.py").write_text(SEED.replace('"rope"', "None"))
    done = check_shop("shop.tasks")
    assert done.returncode == 2 and "NOT NULL" in done.stderr


@pytest.mark.long
def test_tasks_of_the_example_are_checked(check_shop):
    done = check_shop("shop.tasks", "--require-all", "--max-runs=180")
    assert done.returncode == 0, done.stdout + done.stderr
    assert [question["id"] for question in done.report["questions"]] == ["shop.send_receipt:mail"]
