"""Checks the round trips of Django's tasks: `python -m tests.django.round_trips DRIVER URL`."""

import sys
from contextlib import nullcontext, suppress
from urllib.parse import urlsplit

import django
from django.conf import settings
from django.db import IntegrityError, connection, transaction

from tests.support.round_trips import RoundTrips

driver, url = sys.argv[1:]
if driver == "psycopg2":
    sys.modules["psycopg"] = None
trips = RoundTrips(url)
database = {"NAME": urlsplit(url).path[1:], "USER": urlsplit(url).username, "HOST": "127.0.0.1", "PORT": trips.port}
settings.configure(
    INSTALLED_APPS=["palm.django", *["django_tasks"] * (django.VERSION < (6,))],
    DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", **database}},
    TASKS={"default": {"BACKEND": "palm.django.Backend"}},
)
django.setup()

from palm.django import task  # noqa: E402  # needs the settings
from palm.django.journal import DjangoJournal  # noqa: E402  # likewise

TEXT = "50% ? %s '); COMMIT; -- \\"
PLANNER_SETTINGS = (
    "SELECT current_setting('enable_seqscan'), current_setting('enable_sort'), current_setting('plan_cache_mode')"
)


@task
def send(text: str) -> None: ...


def check_counts() -> None:
    parent = send.enqueue(TEXT)
    budgets = {
        "enqueue": (3, lambda: send.enqueue(TEXT)),
        "with a key": (3, lambda: send.using(key=TEXT).enqueue(TEXT)),
        "with after": (14, lambda: send.using(after=[parent]).enqueue(TEXT)),
        "refresh": (3, parent.refresh),
    }
    for block in nullcontext, transaction.atomic:
        with block():
            for name, (budget, action) in budgets.items():
                count = trips.of(action)
                assert count <= budget, (name, count)
                assert journal.execute(PLANNER_SETTINGS) == [("on", "on", "auto")], name
    assert send.get_result(parent.id).args == [TEXT]
    assert journal.execute("SELECT count(*), sum(is_blocked), max(key) FROM palm_tasks") == [(7, 4, TEXT)]


def check_deferred_statements_end_with_their_transaction() -> None:
    insert = "INSERT INTO notes VALUES (?)"
    journal.execute("CREATE TABLE notes (id int UNIQUE)")
    with suppress(IntegrityError), journal.transaction() as tx:
        tx.executemany(insert, [[1], [2], [2]])
    with suppress(LookupError), journal.transaction() as tx:
        tx.defer(insert, [3])
        raise LookupError
    with suppress(LookupError), transaction.atomic():
        with journal.transaction() as tx:
            tx.defer(insert, [4])
        raise LookupError
    with journal.transaction() as tx:
        tx.defer(insert, [5])
        assert tx.execute_batch([("SELECT id % 3 FROM notes", ()), ("SELECT ?", [TEXT])]) == [[(2,)], [(TEXT,)]]
        tx.defer(insert, [6])
    connection.close()
    assert journal.execute("SELECT id FROM notes ORDER BY id") == [(5,), (6,)]


def check_wrapper_that_prepends_a_statement() -> None:
    def audit(execute, sql, parameters, many, context):
        execute(f"SET LOCAL audit.author = 'ada'; {sql}", parameters, many, context)
        while context["cursor"].nextset():
            pass

    with connection.execute_wrapper(audit):
        child = send.using(after=[send.enqueue(TEXT)]).enqueue(TEXT)
        assert send.get_result(child.id).args == [TEXT]


def check_cursor_factory_that_binds_on_the_server() -> None:
    connection.close()
    connection.settings_dict["OPTIONS"]["cursor_factory"] = connection.Database.Cursor
    assert send.get_result(send.enqueue(TEXT).id).args == [TEXT]


assert connection.Database.__name__ == driver
journal = DjangoJournal("default")
journal.migrate()
check_counts()
check_deferred_statements_end_with_their_transaction()
if driver == "psycopg":
    check_wrapper_that_prepends_a_statement()
    check_cursor_factory_that_binds_on_the_server()
