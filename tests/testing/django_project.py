"""A Django project with its simulator tests, which test_django_in_simulator.py runs in a process of its own."""

import os
from datetime import datetime

import django
import pytest
from django.conf import settings
from django.core import mail
from django.core.cache import cache, caches
from django.core.management import call_command
from django.db import connection, connections, transaction
from django.test.utils import setup_test_environment
from django.utils import timezone

from palm import RegisteredServer
from palm.errors import BadRequest
from palm.testing import explore, simulate

ENGINE, JOURNAL = os.environ["ENGINE"], os.environ.get("JOURNAL")
LOCAL = "django.core.cache.backends.locmem.LocMemCache"
SMTP = {"BACKEND": "django.core.mail.backends.smtp.EmailBackend", "OPTIONS": {"host": "localhost"}}
settings.configure(
    INSTALLED_APPS=["palm.django", *["django_tasks"] * (django.VERSION < (6,))],
    TASKS={"default": {"BACKEND": "palm.django.Backend", "OPTIONS": {"JOURNAL": JOURNAL, "NAMESPACE": "shop"}}},
    DATABASES={"default": {"ENGINE": f"django.db.backends.{ENGINE}", "NAME": "shop", "HOST": "127.0.0.1"}},
    CACHES={"default": {"BACKEND": LOCAL}, "other": {"BACKEND": LOCAL, "LOCATION": "other"}},
    **{"MAILERS": {"default": SMTP}} if django.VERSION >= (6, 1) else {},
)
django.setup()
setup_test_environment()

from palm.django import task  # noqa: E402  # it needs the settings
from palm.django.testing import start_workers  # noqa: E402  # as above


@task
def reward(name):
    connection.cursor().execute("INSERT INTO points VALUES (%s)", [name])


@task
def reward_once(name):
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("INSERT INTO rewarded VALUES (%s) ON CONFLICT DO NOTHING", [name])
        if cursor.rowcount:
            cursor.execute("INSERT INTO points VALUES (%s)", [name])


def migrate(url=""):
    call_command("migrate", verbosity=0)
    connection.cursor().execute("CREATE TABLE points (name text)")
    connection.cursor().execute("CREATE TABLE rewarded (name text PRIMARY KEY)")


def create_database(sim):
    if ENGINE == "sqlite3":
        connection.close()
        connections.settings["default"]["NAME"] = sim.folder / "shop.db"
        migrate()
    else:
        sim.postgres(setup=migrate)


def gives_one_point(sim, function):
    create_database(sim)
    start_workers(sim)
    result = function.enqueue("ann")
    while not result.is_finished:
        sim.run(1)
        result.refresh()
    with connection.cursor() as cursor:
        cursor.execute("SELECT count(*) FROM points")
        assert (result.status, cursor.fetchone()) == ("SUCCESSFUL", (1,))


def test_a_real_database_is_refused(sim):
    with pytest.raises(BadRequest, match="not part of the simulation"):
        start_workers(sim)


def test_explore_finds_that_a_task_is_not_idempotent():
    with pytest.raises(AssertionError, match="ran twice"):
        explore(faults=["duplicate"])(lambda sim: gives_one_point(sim, reward))()


@pytest.mark.filterwarnings("ignore:.*source lines got no fault")
def test_an_idempotent_task_passes():
    explore(budget_s=0.01)(lambda sim: gives_one_point(sim, reward_once))()
    assert "PALM_JOURNAL" not in os.environ


def test_a_scheduled_task_runs_each_night(sim, monkeypatch):
    nightly = {"task": "test_shop.reward", "cron": "0 3 * * *", "args": ["ann"]}
    monkeypatch.setitem(settings.TASKS["default"]["OPTIONS"], "SCHEDULES", {"nightly": nightly})
    create_database(sim)
    start_workers(sim)
    sim.run(2 * 86_400)
    with connection.cursor() as cursor:
        cursor.execute("SELECT count(*) FROM points")
        assert cursor.fetchone() == (2,)


class Shop(RegisteredServer):
    def count(self, alias: str) -> int:
        caches[alias].add("calls", 0)
        return caches[alias].incr("calls")

    def hour(self, _: str) -> int:
        return datetime.now().hour

    def send(self, to: str) -> int:
        return mail.send_mail("Receipt", "Thanks", "shop@example.com", [to])


@pytest.mark.parametrize("run", [1, 2])
def test_each_process_starts_with_empty_caches_of_its_own(sim, run):
    cache.add("calls", 100)
    for name in ("one", "two"):
        sim.serve(Shop, name=name)
    count = lambda server, alias="default": sim.client().call(f"{server}.count", alias, returns=int)  # noqa: E731  # short
    assert [count("one"), count("one"), count("two"), count("one", "other"), cache.incr("calls")] == [1, 2, 1, 1, 101]
    sim.restart("one[0]")
    assert [count("one"), count("two")] == [1, 2]


def test_servers_and_the_test_use_the_projects_time_zone(monkeypatch):
    monkeypatch.setattr(settings, "SETTINGS_MODULE", "shop.settings")  # only then does Django set the zone
    monkeypatch.setattr(settings, "TIME_ZONE", "Asia/Tokyo")
    with simulate(Shop, name="shop") as sim:
        assert sim.client().call("shop.hour", "", returns=int) == datetime.now().hour == timezone.localtime().hour == 7


def test_mail_reaches_the_simulated_server(sim):
    outbox = sim.smtp()
    sim.serve(Shop, name="shop")
    sim.client().call("shop.send", "ann@example.com")
    assert (len(outbox), mail.outbox) == (1, [])
