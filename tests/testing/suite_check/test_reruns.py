"""`--palm-check-all` reruns ordinary simulator tests with a message delivered twice."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import forked
from tests.support.tools import require
from tests.support.users_project import ROOT
from tests.testing.suite_check.projects import Checked, check, write
from tests.testing.ticket_bugs import BUGS, plant

PROJECT = Path(__file__).with_name("redelivered")


def check_all(folder, options):
    shutil.copytree(PROJECT, folder, dirs_exist_ok=True)
    return check(folder, f"--palm-check-all {options}")


def verdicts(found):
    """Return the most serious finding of each function."""
    titles = re.findall(r"^((?:error|question): [\w ]+) in [\w.]*\.(\w+) \(run by", found.output, re.MULTILINE)
    return {function: verdict for verdict, function in reversed(titles)}


def test_lost_mail_is_reported_at_the_functions_own_line_and_files_are_restored(tmp_path):
    found = check_all(tmp_path, "billing_tests.py::test_invoice")
    line = (PROJECT / "billing.py").read_text().partition("# the cited line")[0].count("\n") + 1
    assert "error: lost effect in billing.send_invoice (run by billing_tests.py::test_invoice)" in found.output
    assert f"killed after the commit at billing.py:{line} (through" in found.text
    assert "The message ran again, and sent no mail." in found.text
    assert "mark the work as done only after its last step" in found.text
    assert (found.status, found.summary) == (1, "1 error, 0 questions. Checked 1 of 1 function that wrote.")
    assert (tmp_path / "runs.txt").read_text() == "ran\n"
    assert not (tmp_path / "billing.db").exists() and not (tmp_path / "scenarios").exists()


def test_accepted_finding_lets_the_command_pass(tmp_path):
    found = check_all(tmp_path, "billing_tests.py::test_invoice --palm-accept billing.send_invoice:lost-effect")
    assert found.status == 0 and "1 accepted" in found.summary, found


def test_reruns_count_against_the_budget(tmp_path):
    found = check_all(tmp_path, "billing_tests.py::test_invoice --palm-check-budget 0.001")
    assert "not checked: billing.send_invoice: the budget was spent" in found.output
    assert found.status == 1


def test_plain_check_only_names_the_option(tmp_path):
    shutil.copytree(PROJECT, tmp_path, dirs_exist_ok=True)
    found = check(tmp_path, "billing_tests.py::test_invoice")
    assert "note: --palm-check-all also checks" in found.output and "send_invoice" not in found.output


def test_each_function_gets_its_verdict_or_a_reason(tmp_path):
    found = check_all(tmp_path, "billing_tests.py --palm-steps")
    lost = ["send_invoice", "enqueue_late", "stay_claimed", "be_polled", "lose_file", "register"]
    assert verdicts(found) == {
        **dict.fromkeys(lost, "error: lost effect"),
        **dict.fromkeys(["deposit", "charge_with_new_key"], "error: wrong data"),
        "check_then_insert": "error: race",
        **dict.fromkeys(["remind", "count_attempts", "buy_label"], "question: repeated effect"),
        **dict.fromkeys(["delete", "delete_async", "insert_once"], "question: different result"),
    }, found
    assert found.summary == "9 errors, 7 questions. Checked 19 of 22 functions that wrote."
    assert re.findall(r"not checked: billing\.(\w+): .* timing or memory", found.output) == ["check_out", "hurry"]
    assert "not checked: billing.survive: it made these writes only in a test with" in found.output
    assert re.findall("left out: 1 simulator test with (.*)", found.output) == [
        "@explore",
        "Hypothesis",
        "scripted faults",
    ]
    assert "no write was seen: billing.add_to_cart" in found.output
    assert "two different messages, use @explore" in found.output
    assert "swordfish" not in found.output and "tok4711x" not in found.output


def test_calls_of_mocks_are_compared_and_files_from_c_are_restored(tmp_path):
    found = check_all(tmp_path, "outside_tests.py")
    assert verdicts(found) == {
        **dict.fromkeys(["asserted", "also_loses_row", "export"], "error: lost effect"),
        "not_asserted": "question: lost effect",
        "repeated": "question: repeated effect",
    }, found
    assert "not checked: shop.append: its test writes to a dataset" in found.output
    assert len(list(tmp_path.rglob("*.parquet"))) == 2


@pytest.mark.long
def test_other_shapes_of_functions_and_tests_under_xdist(tmp_path):
    found = check_all(tmp_path, "depot_tests.py -p xdist -n 2 --dist loadscope")
    assert verdicts(found) == {
        "skip_if_locked": "error: lost effect",
        "wait_for_lock": "error: lost effect",
        "push": "error: wrong data",
    }, found
    assert "left out: 2 simulator tests with a simulation that other tests share" in found.output
    assert "Checked 12 of 13 functions" in found.summary
    assert re.findall("partly checked: (.*), because", found.output) == [
        "depot.remember_in_global: kills did not reset the global `depot.SEEN`"
    ]


SETTINGS = """
SECRET_KEY, USE_TZ, DEFAULT_AUTO_FIELD = "for tests", True, "django.db.models.AutoField"
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "club"}}
INSTALLED_APPS = ["palm.django", "club"]
TASKS = {"default": {"BACKEND": "palm.django.Backend"}}
"""

MODELS = """
from django.db import models

class Point(models.Model):
    user = models.TextField()
    key = models.TextField(null=True, unique=True)
    at = models.DateTimeField(auto_now=True)
"""

TASKS = """
from django.core.mail import send_mail
from django.db import transaction
from club.models import Point
from palm.django import task

@task
def reward(user):
    with transaction.atomic():
        _, is_new = Point.objects.get_or_create(user=user)
    if is_new:
        send_mail("Welcome", "", "club@example.com", [user])

@task(takes_context=True)
def reward_with_key(context, user):
    Point.objects.update_or_create(key=context.task_result.id, defaults={"user": user})

@task(at_most_once=True)
def reward_once(user):
    Point.objects.create(user=user)
"""

DJANGO_TESTS = """
import unittest
from django.core.management import call_command
from club import tasks
from club.models import Point
from palm.django.testing import start_workers
from palm.testing import Simulation

def migrate(url):
    call_command("migrate", run_syncdb=True, verbosity=0)

class RewardTests(unittest.TestCase):
    def setUp(self):
        self.sim = self.enterContext(Simulation())
        self.sim.postgres(setup=migrate)
        start_workers(self.sim)

    def test_rewards(self):
        for task in tasks.reward, tasks.reward_with_key, tasks.reward_once:
            task.enqueue(task.name)
            self.sim.run(2)
            self.assertEqual(Point.objects.filter(user=task.name).count(), 1)
"""


@pytest.mark.long
def test_djangos_runner_checks_the_tasks_of_start_workers(tmp_path):
    require("postgres")
    (tmp_path / "club").mkdir()
    write(tmp_path / "club", __init__="", models=MODELS, tasks=TASKS)
    write(tmp_path, settings=SETTINGS, test_club=DJANGO_TESTS)
    options = ["--settings", "settings", "--testrunner", "palm.testing.DjangoCheckRunner", "--palm-check-all"]
    variables = os.environ | {"PYTHONPATH": f"{tmp_path}{os.pathsep}{ROOT}"}
    command = [sys.executable, "-m", "django", "test", *options]
    done = forked.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, timeout=280)
    found = Checked(done.returncode, done.stderr + done.stdout)
    assert "error: race in club.tasks.reward (run by test_club.RewardTests.test_rewards)" in found.output, found
    assert "error: lost effect in club.tasks.reward " in found.output and "sent no mail" in found.text
    assert "\nOK\n" in found.output and "partly" not in found.output
    assert (found.status, found.summary) == (1, "2 errors, 0 questions. Checked 3 of 3 functions that wrote.")


@pytest.mark.long
@pytest.mark.timeout(600)
def test_plain_test_of_the_ticket_shop_reveals_its_three_crash_bugs(tmp_path):
    require("postgres")
    plant(None, tmp_path)
    shop = tmp_path / "tickets.py"
    for name in BUGS.keys() - {"No row lock"}:
        shop.write_text(shop.read_text().replace(BUGS[name].old, BUGS[name].new))
    command = [sys.executable, "-m", "pytest", "--palm-check-all", "test_tickets.py::test_a_day_and_a_night"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    found = Checked(done.returncode, done.stdout + done.stderr)
    expected = {"order": "error: lost effect", "charge": "error: wrong data", "pay_out": "error: wrong data"}
    assert verdicts(found) == expected, found
