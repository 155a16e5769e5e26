"""Snoozing beside paused and rate-limited tasks. `test_django.py` runs this file in a process of its own."""

from __future__ import annotations

import time
from collections.abc import Iterator

import django
import pytest
from django.conf import settings

import palm
from palm.tasks.table import TaskTable
from palm.testing import Simulation
from tests.tasks.steps import on_table

settings.configure(
    INSTALLED_APPS=["palm.django", *["django_tasks"] * (django.VERSION < (6,))],
    TASKS={"default": {"BACKEND": "palm.django.Backend", "OPTIONS": {"JOURNAL": "simulated"}}},
)
django.setup()

from palm.django import task  # noqa: E402  # it needs the settings
from palm.django.testing import start_workers  # noqa: E402  # as above

STARTS: list[str] = []


@task
def poll(name: str) -> None:
    STARTS.append(name)
    time.sleep(0.5)
    raise palm.Snooze(1)


@task(rate="1/s")
def limited_poll(name: str) -> None:
    STARTS.append(name)
    raise palm.Snooze(1)


@task
def quick_poll(name: str) -> None:
    STARTS.append(name)
    raise palm.Snooze(0.2)


@task
def mail(name: str) -> None:
    STARTS.append(name)


@task
def slow_mail(name: str) -> None:
    STARTS.append(name)
    time.sleep(0.2)


@task(rate="1/min")
def limited_mail(name: str) -> None:
    STARTS.append(name)


@pytest.fixture
def sim() -> Iterator[Simulation]:
    STARTS.clear()
    with Simulation(seed=1) as simulation:
        yield simulation


def enqueue(client: palm.Client, function: str, names: str) -> None:
    client.enqueue_many("django.run", [{"task": f"{__name__}.{function}", "args": [name]} for name in names])


@pytest.mark.parametrize("function", ["poll", "limited_poll"])
def test_polls_take_turns_and_let_a_mail_start(sim: Simulation, function: str) -> None:
    client = sim.client()
    enqueue(client, function, "abcdef")
    enqueue(client, "mail", "M")
    start_workers(sim)
    sim.run(20)
    assert "M" in STARTS[:13]
    assert all(STARTS.count(name) >= 2 for name in "abcdef")


@pytest.mark.parametrize("function", ["poll", "limited_poll"])
def test_all_polls_resume_during_a_backlog_of_another_name(sim: Simulation, function: str) -> None:
    client = sim.client()
    enqueue(client, function, "abcd")
    enqueue(client, "slow_mail", "M" * 200)
    start_workers(sim)
    sim.run(20)
    assert all(STARTS.count(name) >= 3 for name in "abcd")
    assert 15 < STARTS.count("M") < 200


@pytest.mark.parametrize("function", ["mail", "limited_mail"])
def test_poll_does_not_wait_for_tasks_that_cannot_start(sim: Simulation, function: str) -> None:
    client = sim.client()
    on_table(client, TaskTable.pause, f"{__name__}.mail")
    enqueue(client, function, "MMM")
    enqueue(client, "poll", "a")
    start_workers(sim)
    sim.run(20)
    assert STARTS.count("a") >= 10 and STARTS.count("M") <= 1


@pytest.mark.parametrize("function", ["mail", "limited_mail"])
def test_poll_that_is_added_later_does_not_wait_for_them_either(sim: Simulation, function: str) -> None:
    """The worker learns of this poll from a notice, so its claims begin behind the tasks that are held back."""
    client = sim.client()
    on_table(client, TaskTable.pause, f"{__name__}.mail")
    enqueue(client, function, "MMM")
    start_workers(sim)
    sim.run(10)
    enqueue(client, "quick_poll", "a")
    sim.run(10)
    assert STARTS.count("a") >= 30
