"""Django's `TestCase`, its async client and REST framework, under pytest and under `manage.py test`."""

from __future__ import annotations

import os
import re
import sys
from urllib.parse import urlsplit

import pytest

from tests.support import forked
from tests.support.users_project import ROOT
from tests.testing.suite_check.projects import Checked, check, write

SETTINGS = """
SECRET_KEY, ROOT_URLCONF, TEST_RUNNER = "for tests", "club.views", "runner.Runner"
DATABASES = {{"default": {database!r}}}
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "django.contrib.sessions", "club"]
MIGRATION_MODULES = dict.fromkeys(["auth", "contenttypes", "sessions"])
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
]
"""

RUNNER = """
from django.test.runner import DiscoverRunner

class Runner(DiscoverRunner):
    def setup_test_environment(self):
        print("the project's own runner")
        super().setup_test_environment()
"""

MODELS = """
from django.db import models

class Wallet(models.Model):
    user = models.OneToOneField("auth.User", models.CASCADE)
    coins = models.IntegerField(default=5)

class Booking(models.Model):
    user = models.ForeignKey("auth.User", models.CASCADE)
    course = models.TextField()
    at = models.DateTimeField(auto_now_add=True)
"""

VIEWS = """
from django.contrib.auth.decorators import login_required
from django.db.models import F
from django.http import HttpResponse
from django.urls import path, re_path
from rest_framework.response import Response
from rest_framework.views import APIView
from club.models import Booking, Wallet

@login_required
def book(request, course):
    Booking.objects.get_or_create(user=request.user, course=course)
    return HttpResponse()

async def earn(request):
    await Wallet.objects.aupdate(coins=F("coins") + 1)
    return HttpResponse()

class Spend(APIView):
    def post(self, request, coins):
        request.user.wallet.coins -= int(coins)
        request.user.wallet.save()
        return Response()

urlpatterns = [path("book/<slug:course>", book), path("earn", earn)]
urlpatterns += [re_path(r"^spend/(?P<coins>[0-9]+)$", Spend.as_view())]
"""

TESTS = """
from django.contrib.auth.models import User
from django.test import TestCase
from rest_framework.test import APIClient
from club.models import Booking, Wallet

class ClubTests(TestCase):
    def setUp(self):
        self.user = Wallet.objects.create(user=User.objects.create(username="ann")).user

    def test_book(self):
        self.client.force_login(self.user)
        self.assertEqual(self.client.post("/book/yoga").status_code, 200)
        self.assertEqual(Booking.objects.count(), 1)

    async def test_earn(self):
        self.assertEqual((await self.async_client.post("/earn")).status_code, 200)

    def test_spend(self):
        (api := APIClient()).force_authenticate(self.user)
        self.assertEqual(api.post("/spend/2").status_code, 200)
"""

SQLITE = {"ENGINE": "django.db.backends.sqlite3", "NAME": "club.db", "OPTIONS": {"transaction_mode": "IMMEDIATE"}}
ERRORS = ["error: race in POST /book/<course>", "error: race in POST /spend/<coins>"]
SUMMARY = "2 errors, 0 questions. Checked 3 of 3 endpoints that wrote."


def write_project(folder, database):
    (folder / "club").mkdir()
    write(folder / "club", __init__="", models=MODELS, views=VIEWS)
    write(folder, settings=SETTINGS.format(database=database), runner=RUNNER, test_club=TESTS)


def test_manage_py_runs_the_check_with_the_projects_own_runner(tmp_path):
    write_project(tmp_path, SQLITE)
    write(tmp_path, manage="from django.core.management import execute_from_command_line\nexecute_from_command_line()")
    page = (ROOT / "docs" / "suite-check.md").read_text()
    [documented] = set(re.findall(r"python (manage\.py test --testrunner [\w.]+)", page))
    variables = os.environ | {"DJANGO_SETTINGS_MODULE": "settings", "PYTHONPATH": str(ROOT)}

    done = forked.run(
        [sys.executable, *documented.split()], cwd=tmp_path, env=variables, capture_output=True, text=True
    )

    found = Checked(done.returncode, done.stderr + done.stdout)
    assert (found.status, found.titles, found.summary) == (1, ERRORS, SUMMARY), found
    assert "\nOK\n" in found.output and "the project's own runner" in found.output
    assert "replay: python manage.py test test_club.ClubTests.test_book --testrunner" in found.output


@pytest.mark.parametrize("database", [pytest.param("sqlite", marks=pytest.mark.long), "postgres"])
def test_rows_in_a_test_cases_transaction_are_replayed(tmp_path, request, database):
    settings = SQLITE
    if database == "postgres":
        url = urlsplit(request.getfixturevalue("postgres_url"))
        settings = {"ENGINE": "django.db.backends.postgresql", "NAME": url.path[1:], "USER": url.username}
        settings |= {"HOST": url.hostname, "PORT": url.port}
    write_project(tmp_path, settings)

    found = check(tmp_path, "-p pytest_django.plugin --ds settings")

    assert (found.titles, found.summary) == (ERRORS, SUMMARY), found


def test_view_that_reads_a_second_alias_in_memory_is_checked(tmp_path):
    write_project(tmp_path, SQLITE)
    settings = SETTINGS.format(database=SQLITE) + "DATABASES['prices'] = {**DATABASES['default'], 'NAME': 'prices.db'}"
    write(tmp_path / "club", views=VIEWS.replace("int(coins)", "Wallet.objects.using('prices').get().coins"))
    tests = f"""{TESTS}
    databases = "__all__"

    @classmethod
    def setUpTestData(cls):
        Wallet.objects.using("prices").create(user=User.objects.using("prices").create(), coins=2)
"""

    found = check(tmp_path, "-p pytest_django.plugin --ds settings -k spend", settings=settings, test_club=tests)

    assert "leave club_wallet.coins = 3. One after the other, they leave 1." in found.text, found


def test_write_in_a_streamed_response_is_reported_as_unchecked(tmp_path):
    write_project(tmp_path, SQLITE)
    view = """
from django.http import StreamingHttpResponse
urlpatterns += [path("export", lambda _: StreamingHttpResponse(str(Wallet.objects.update(coins=0)) for _ in "a"))]
"""
    write(tmp_path / "club", views=VIEWS + view)
    tests = f"{TESTS}\n    def test_export(self):\n        self.assertContains(self.client.get('/export'), '1')\n"

    found = check(tmp_path, "-p pytest_django.plugin --ds settings -k export", test_club=tests)

    assert "not checked: GET /export: it writes while its response's body is read or closed" in found.text, found


def test_manage_py_fails_if_a_test_fails_without_a_race(tmp_path):
    write_project(tmp_path, SQLITE)
    view = 'urlpatterns += [path("reset", lambda _: HttpResponse(Wallet.objects.update(coins=0)))]'
    write(tmp_path / "club", views=f"{VIEWS}\nfrom django.http import HttpResponse\n{view}")
    write(tmp_path, test_club=f"{TESTS}\n    def test_reset(self):\n        self.fail(self.client.get('/reset'))\n")
    arguments = [
        "-m",
        "django",
        "test",
        "-k",
        "reset",
        "--settings",
        "settings",
        "--testrunner",
        "palm.testing.DjangoCheckRunner",
    ]

    done = forked.run([sys.executable, *arguments], cwd=tmp_path, capture_output=True, text=True)

    found = Checked(done.returncode, done.stderr + done.stdout)
    assert (found.status, found.summary) == (1, "0 errors, 0 questions. Checked 1 of 1 endpoint that wrote."), found
    assert "FAILED (failures=1)" in found.output


def test_refresh_of_a_session_is_replayed_once_but_a_view_that_changes_it_is_not_left_out(tmp_path):
    write_project(tmp_path, SQLITE)
    views = """
from django.http import HttpResponse

def count(request):
    request.session["visits"] = request.session.get("visits", 0) + 1
    return HttpResponse()

urlpatterns += [path("a", lambda request: HttpResponse(request.user.pk)), path("count", count)]
urlpatterns += [path("b", lambda request: HttpResponse(request.user.username))]
"""
    write(tmp_path / "club", views=VIEWS + views)
    tests = TESTS
    for page in ("a", "b", "count"):
        tests += f"\n    def test_page_{page}(self):\n        self.client.force_login(User.objects.first())"
        tests += f"\n        self.client.get('/{page}')\n"
    settings = SETTINGS.format(database=SQLITE) + "SESSION_SAVE_EVERY_REQUEST = True"

    found = check(tmp_path, "-p pytest_django.plugin --ds settings -k page", settings=settings, test_club=tests)

    assert "requests that only refresh a session shared an earlier replay in GET /b." in found.text, found
    assert [title.rpartition(" in ")[2] for title in found.titles] == ["GET /count"], found
    assert found.summary.endswith("Checked 3 of 3 endpoints that wrote."), found
