"""The backend's options, connections and admin page, which need no worker. `tests/django/test_django.py` runs this."""

import html
import json
import random
from contextlib import closing
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import product
from types import SimpleNamespace
from uuid import uuid4

import jobs
import pytest
from django.contrib.admin.models import LogEntry
from django.contrib.auth.models import Permission
from django.core import checks
from django.core.management import call_command
from django.db import connection, connections
from django.db.backends.signals import connection_created
from django.test import Client
from hypothesis import given
from hypothesis import settings as hypothesis_settings
from hypothesis import strategies as st

import palm.django
from palm.django import progress, statements
from palm.django.backend import palm_backends, queues_of, schedule_of
from palm.django.connections import journal_url
from palm.django.listing import STATE_OF, read_page
from palm.django.tasks_api import InvalidTask, base, exceptions
from palm.django.worker import choose_queues
from palm.errors import HandlerFailed, JournalError
from palm.journal.urls import open_journal
from palm.tasks import counts
from palm.tasks.records import encode_error
from palm.tasks.requests import NewTask, request_for
from palm.tasks.schedules import Schedules
from palm.tasks.states import STATES

pytestmark = pytest.mark.django_db

PALM = {"BACKEND": "palm.django.Backend", "QUEUES": ["default", "bulk mail"]}
EVIL = "<img src=x onerror=alert(1)>"
on_postgres = pytest.mark.skipif(connection.vendor == "sqlite", reason="SQLite has neither logins nor pools")


def table():
    return palm_backends()["default"]._table()


def fail(id, text="no rope"):
    error = encode_error(
        HandlerFailed(
            server="django",
            function="run",
            instance="",
            attempt=1,
            kind="OutOfStock",
            text=text,
            remote_traceback=f"Traceback: {text}",
        )
    )
    sql = "UPDATE palm_tasks SET state = 'failed', finished_at = 1, due_at = 1e12, error = ? WHERE id = ?"
    table().journal.execute(sql, [error, id])


# -- options ----------------------------------------------------------------------------------------------------------

VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(st.characters()),
    lambda inner: st.lists(inner) | st.tuples(inner) | st.dictionaries(st.text() | st.integers(), inner),
    max_leaves=5,
)
TIMES = st.datetimes(timezones=st.just(UTC)).filter(lambda at: 1971 < at.year < 9000)
USING = {
    "priority": st.integers(-100, 100),
    "queue_name": st.just("bulk mail"),
    "run_after": TIMES,
    "key": st.integers(0, 9) | st.uuids(),
    "unique": st.builds(uuid4),
    "expires": st.integers(600, 9999) | st.just(timedelta(days=1)),
    "after": st.lists(st.just("other")),
}


@hypothesis_settings(max_examples=30)
@given(st.lists(VALUES), st.dictionaries(st.sampled_from("ab"), VALUES), st.fixed_dictionaries({}, optional=USING))
def test_result_that_is_read_back_equals_the_one_from_enqueue(args, kwargs, using):
    result = (task := jobs.charge.using(**using)).enqueue(*args, **kwargs)
    assert jobs.charge.get_result(result.id) == result and result.task == task


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"rate": 10}, "50/s"),
        ({"retrys": 1}, "'retries'"),
        ({"timeout": 0}, "above 0"),
        ({"key": "a"}, "using"),
        ({"prefetch": timedelta(seconds=2)}, "up to 1"),
        ({"prefetch": 0.5, "at_most_once": True}, "only one"),
    ],
)
def test_decorator_refuses_a_wrong_option(options, message):
    with pytest.raises(InvalidTask, match=message):
        palm.django.task(**options)(jobs.plain)


def test_tasks_with_options_import_and_run_under_the_immediate_backend(settings):
    settings.TASKS = {"default": {"BACKEND": f"{base.__package__}.backends.immediate.ImmediateBackend"}}
    task = palm.django.task(retries=5, timeout=60, rate="10/s")(jobs.plain)
    first = task.using(key="account-7", expires=600).enqueue()
    assert task.using(after=[first]).enqueue().status == "SUCCESSFUL"


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"TIMEOUT": "300"}, "TIMEOUT"),
        ({"SCHEDULES": ["clean"]}, "dict"),
        ({"SCHEDULES": {"clean": "jobs.echo"}}, "dict"),
        ({"SCHEDULES": {"clean": {"task": "jobs.echo"}}}, "'cron' is missing"),
        ({"SCHEDULES": {"clean": {"task": "jobs.echo", "cron": "0 25 * * *"}}}, "bad hour"),
        ({"SCHEDULES": {"clean": {"task": "jobs.ecko", "cron": "@daily"}}}, "ecko"),
        ({"SCHEDULES": {"clean": {"task": "jobs.plain", "cron": "@daily"}}}, "not a task"),
        ({"SCHEDULES": {"clean": {"task": "jobs.charge", "cron": "@daily"}}}, "'errors'"),
        ({"SCHEDULES": {"clean": {"task": "jobs.echo", "cron": "@daily", "kwarg": {}}}}, "'kwargs'"),
        ({"SCHEDULES": {"clean": {"task": "jobs.echo", "cron": "@daily", "args": [{1}]}}}, "set"),
    ],
)
def test_system_check_names_the_mistake(options, message, settings):
    settings.TASKS = {"default": PALM | {"OPTIONS": options}}
    [error] = checks.run_checks()
    assert message in error.msg


def test_schedule_uses_the_projects_time_zone(settings):
    settings.TIME_ZONE = "Asia/Tokyo"
    settings.TASKS = {"default": PALM | {"OPTIONS": {"SCHEDULES": {"a": {"task": "jobs.echo", "cron": "@daily"}}}}}
    backend = palm_backends()["default"]
    assert [schedule_of(backend, name).timezone for name in backend.options["SCHEDULES"]] == ["Asia/Tokyo"]


def test_entries_never_share_a_server_and_the_default_worker_runs_what_release_0_4_ran(settings):
    def in_release_0_4(entry, queue):
        return entry.journal_url, "django" if queue == "default" or not entry.queues else f"django-{queue}"

    queue_lists, journals = ([], ["default"], ["default", "a"], ["a"]), ({}, {"JOURNAL": "other.db"})
    for first, second, options, order in product(queue_lists, queue_lists, journals, (1, -1)):
        entries = [("default", PALM | {"QUEUES": first}), ("a-b", PALM | {"QUEUES": second, "OPTIONS": options})]
        settings.TASKS = dict(entries[::order])
        backends = palm_backends()
        pairs = [(entry, queue) for entry in backends.values() for queue in queues_of(entry)]
        assert len({(entry.journal_url, entry.server_for(queue)) for entry, queue in pairs}) == len(pairs)
        old_servers = {in_release_0_4(*pair) for pair in pairs}
        assert old_servers <= {(entry.journal_url, entry.server_for(queue)) for entry, queue in pairs}
        ran = {in_release_0_4(*pair) for pair in pairs if pair[0] is pairs[0][0]}
        assert set(choose_queues(None, None)) == {pair for pair in pairs if in_release_0_4(*pair) in ran}
        assert {entry.alias for entry, _ in choose_queues("a-b", None)} == {"a-b"}


def test_result_belongs_to_one_entry(settings):
    settings.TASKS = {"default": PALM, "video": PALM}
    plain, video = jobs.echo.enqueue(), jobs.echo.using(backend="video").enqueue()
    assert video.task.get_result(video.id) == video
    for result, other in (plain, video), (video, plain):
        with pytest.raises(exceptions.TaskResultDoesNotExist):
            other.task.get_result(result.id)


def test_dotted_names_and_the_route_both_select_tasks():
    echo, _ = jobs.echo.enqueue(), jobs.count.enqueue()
    payload = json.dumps({"args": [{"task": "not.this"}], "task": "shop.tasks.clean"}).encode()
    table().add(request_for("django.run"), [NewTask("by hand", "-", payload), NewTask("junk", "-", b"\xff")])
    assert [task.name for task in table().latest(function="django.run")] == [
        *("django.run", "shop.tasks.clean", "jobs.count", "jobs.echo")
    ]
    assert [task.id for task in table().latest(function="jobs.echo")] == [echo.id]
    assert table().cancel_all(function="shop.tasks.clean") == (1, 0)
    found = {name: (backlog.waiting, backlog.cancelled) for name, backlog in counts.backlogs_by_name(table())}
    assert found == {"django.run": (1, 0), "jobs.count": (1, 0), "jobs.echo": (1, 0), "shop.tasks.clean": (0, 1)}


# -- connections ------------------------------------------------------------------------------------------------------


def test_each_journal_connection_is_opened_by_the_database_backend(monkeypatch):
    def mark(**kwargs):
        connection.cursor().execute("CREATE TEMPORARY TABLE marked AS SELECT 7")

    def refuse(self):
        raise OSError("no token")

    url, own = journal_url("default"), connections["default"]
    connection_created.connect(mark)
    with closing(open_journal(url)) as journal, journal.transaction(read_only=True) as tx:
        connection_created.disconnect(mark)
        assert tx.execute("SELECT * FROM marked") == [(7,)] and connections["default"] is own
    monkeypatch.setattr(type(own), "get_connection_params", refuse)
    with pytest.raises(JournalError, match="no token"), open_journal(url).transaction(read_only=True):
        pass


@on_postgres
def test_function_never_gets_a_dropped_connection_from_the_pool(monkeypatch):
    options = {"pool": {"min_size": 3}, "application_name": "pooled"}
    database = connection.settings_dict | {"OPTIONS": options, "CONN_MAX_AGE": 0}
    monkeypatch.setitem(connections.settings, "pooled", database)
    pool = connections["pooled"].pool
    try:
        pool.open(wait=True)
        pings, ping = [], pool.check_connection
        monkeypatch.setattr(type(pool), "check_connection", staticmethod(lambda raw: pings.append(ping(raw))))
        for _ in range(2):
            palm.django.server.check_pools()
        assert len(pings) == 6, "only a ping finds a connection that a failover has dropped since the last message"
        sql = "SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE application_name = 'pooled'"
        connection.cursor().execute(sql)
        palm.django.server.check_pools()
        with pool.connection() as pooled:
            assert pooled.execute("SELECT 1").fetchall() == [(1,)]
    finally:
        connections["pooled"].close_pool()


@on_postgres
@pytest.mark.parametrize("autocommit", [True, False])
@pytest.mark.parametrize(("interval", "shown"), [(10, "10ms"), (-1, "0")])  # the server rejects -1, as Windows does 10
def test_open_connection_gets_the_disconnect_check_and_stays_usable(autocommit, interval, shown, monkeypatch):
    monkeypatch.setattr(statements, "DISCONNECT_CHECK_MS", interval)
    monkeypatch.setitem(connections.settings, "own", connection.settings_dict | {"AUTOCOMMIT": autocommit})
    with closing(own := connections["own"]):
        own.connect()
        with statements.abort_statements_if_killed():
            own.rollback()
            assert own.connection.execute("SHOW client_connection_check_interval").fetchall() == [(shown,)]
    del connections["own"]


# -- the admin --------------------------------------------------------------------------------------------------------


def test_pages_list_exactly_the_tasks_that_match_newest_first():
    rng, model = random.Random(1), []
    for number in range(260):
        server, name = rng.choice(["django", "django-mail", "mail"]), rng.choice(["a.b", "a.b", "a.c"])
        request = request_for(f"{server}.run", key=(key := rng.choice([None, "7", "7", "k"])))
        table().add(request, [NewTask(id := str(number), "-", b'{"task": "%s"}' % name.encode())])
        state, due_at = rng.choice([*STATE_OF]), rng.choice([1, 1e12, 1e12])
        is_blocked = 0 if state == "running" else number % 2
        values = [state, due_at, 1 if STATES[state].is_final else None, is_blocked, id]
        table().journal.execute(
            "UPDATE palm_tasks SET state = ?, due_at = ?, finished_at = ?, is_blocked = ? WHERE id = ?", values
        )
        if server != "mail" and (due_at > 1 or STATE_OF[state] in ("waiting", "running")):
            model.insert(0, (id, name, STATE_OF[state], key))
    names, states = ["", "a.b", "a.c", "\0"], ["", *set(STATE_OF.values()), "other"]
    for name, state, search in product(names, states, ["", "7", model[5][0], "\0"]):
        pages = [read_page(table(), name, state, search=search)]
        while pages[-1].next_before:
            pages.append(read_page(table(), name, state, pages[-1].next_before, search))
        expected = [
            task[:3]
            for task in model
            if name in ("", task[1]) and state in ("", task[2]) and search in ("", task[0], task[3])
        ]
        assert [task[1:4] for page in pages for task in page.tasks] == expected
        assert pages[0].names == ["a.b", "a.c"]


def test_page_reads_few_rows_however_many_do_not_match():
    def work():
        """Return the rows that PostgreSQL has read from the table and its indexes, or tens of SQLite's instructions."""
        sql = "SELECT SUM(pg_stat_get_xact_tuples_returned(oid)) FROM pg_class WHERE relname ~ '^palm_(django_)?tasks'"
        return len(steps) if connection.vendor == "sqlite" else table().journal.execute(sql)[0][0]

    table().journal.execute(
        "WITH RECURSIVE numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < 10000) INSERT INTO "
        "palm_tasks (namespace, id, server, queue, state, due_at, enqueued_at, payload_form, metadata, payload, name) "
        """SELECT 'palm', n, 'django', '[0, "django.run"]', CASE WHEN n < 9 THEN 'failed' ELSE 'done' END, 1e12, 0, """
        "'-', '', '', CASE WHEN n < 20 THEN 'a.rare' ELSE 'a.common' END FROM numbers"
    )
    oldest, steps = read_page(table(), state="failed").tasks[-1].number, []
    if connection.vendor == "sqlite":
        connection.connection.set_progress_handler(lambda: steps.append(1), 10)
    for name, state, skipped in product(["", "a.rare", "a.common"], ["", "failed", "done"], [0, 9900]):
        before = work()
        read_page(table(), name, state, oldest + 10000 - skipped)
        assert 0 < work() - before < 1000, (name, state, skipped)
    table().journal.execute("UPDATE palm_tasks SET finished_at = 1, key = CASE WHEN id < '4' THEN 'common' ELSE id END")
    for search in "common", "5", "absent":
        before = work()
        assert len(read_page(table(), search=search).tasks) == {"common": 50, "5": 1, "absent": 0}[search]
        assert 0 < work() - before < 1000, search
    for state, skipped in ("cancelled", 0), ("done", 9900):
        before = work()
        read_page(table(), state=state, before=oldest + 10000 - skipped, search="common")
        assert 0 < work() - before < 1000, (state, skipped)


@pytest.mark.parametrize("granted", [(), ("view",), ("view", "replay"), ("view", "cancel"), ("replay", "cancel")])
def test_each_action_needs_its_permission(granted, client, django_user_model):
    user = django_user_model.objects.create(username="ann", is_staff=True)
    user.user_permissions.set(Permission.objects.filter(codename__in=[f"{name}_task" for name in granted]))
    client.force_login(user)
    failed, waiting = jobs.echo.enqueue(), jobs.echo.enqueue()
    fail(failed.id)
    for url in "/admin/palm/task/", f"/admin/palm/task/{failed.id}/change/":
        assert client.get(url).status_code == (200 if "view" in granted else 403)
    client.post(f"/admin/palm/task/{failed.id}/change/", {"action": "replay"})
    client.post("/admin/palm/task/", {"action": "cancel", "task": [waiting.id]})
    done = {"replay": table().info(failed.id).state == "waiting", "cancel": table().info(waiting.id).is_cancelled}
    assert done == {action: {"view", action} <= {*granted} for action in done}
    assert LogEntry.objects.count() == sum(done.values())


def test_actions_need_a_login_a_post_and_a_csrf_token(admin_user):
    result, client = jobs.echo.enqueue(), Client(enforce_csrf_checks=True)
    url = f"/admin/palm/task/{result.id}/change/"
    assert "login" in client.get(url).url
    client.force_login(admin_user)
    assert client.post(url, {"action": "cancel"}).status_code == 403
    assert client.get(url, {"action": "cancel"}).status_code == 200 and table().info(result.id).state == "waiting"


def test_admin_shows_any_stored_text_as_text(admin_client):
    text = f"{EVIL}\ud800\0"
    payload = json.dumps({"task": "removed.task", "args": [text], "queue_name": text}).encode()
    table().add(request_for("django.run", key=EVIL), [NewTask(f"a/_2F?{EVIL}", "-", payload), NewTask("b", "-", b"[")])
    fail(f"a/_2F?{EVIL}", text)
    listing = admin_client.get("/admin/palm/task/", {"before": "²", "backend": "default"})
    for page in listing, *(admin_client.get(task["url"]) for task in listing.context["tasks"]):
        assert page.status_code == 200 and "<img src=x" not in page.text and "&lt;img src=x" in page.text


def test_list_shows_arguments_progress_due_times_workers_and_schedules(admin_client):
    running, large = jobs.echo.enqueue(5, note="gift"), jobs.echo.enqueue("x" * 9_000)
    jobs.echo.using(key="order-5", run_after=datetime(2100, 1, 2, 12, tzinfo=UTC)).enqueue()
    table().journal.execute(
        "INSERT INTO palm_dispatchers (id, namespace, server, seen_at, machine) "
        "VALUES ('d1', 'palm', 'django', 1e10, 'web-3')"
    )
    sql = "UPDATE palm_tasks SET state = 'running', dispatcher = 'd1', started_at = 1, progress = ? WHERE id = ?"
    table().journal.execute(sql, [b'{"rows":400}', running.id])
    task = NewTask("", "-", b'{"task": "jobs.echo"}')
    Schedules(table().journal, "palm").put("nightly", "0 3 * * *", "UTC", request_for("django.run"), task, True)
    texts = [html.unescape(admin_client.get(f"/admin/palm/task/{path}").text) for path in ("", f"{running.id}/change/")]
    assert all('{"rows": 400}' in text and "web-3 (d1)" in text for text in texts)
    for expected in '(5, note="gift")', '("xxx', "due 2100-01-02", "<td>1</td>", "nightly", "0 3 * * *":
        assert expected in texts[0]
    found = admin_client.get("/admin/palm/task/", {"q": " order-5 "})
    assert [task["key"] for task in found.context["tasks"]] == ["order-5"] and large.id not in found.text


def test_progress_does_nothing_outside_a_task():
    assert palm.django.set_progress(object()) is None and palm.django.get_progress() is None


@pytest.fixture
def message(monkeypatch):
    """Stands in for a running task's message, whose checkpoint is `progress`."""
    running = SimpleNamespace(progress=None, _show_progress=lambda value: json.dumps(value).encode())
    running.set_progress = partial(setattr, running, "progress")
    running._set_checkpoint = lambda encoded: running.set_progress(json.loads(encoded))
    monkeypatch.setattr(progress, "CURRENT", SimpleNamespace(get=lambda: running))
    monkeypatch.setattr(progress, "current", lambda: running)
    return running


def test_progress_does_not_search_the_projects_own_callbacks(message, monkeypatch):
    class CountingList(list):
        reads = 0

        def __reversed__(self):
            for entry in super().__reversed__():
                self.reads += 1
                yield entry

    monkeypatch.setattr(connection, "run_on_commit", CountingList())
    for row in range(200):
        connection.on_commit(int)
        palm.django.set_progress(row)
        assert palm.django.get_progress() == row
    assert connection.run_on_commit.reads < 1_000 and message.progress is None


def test_checkpoint_needs_only_the_documented_interface_of_a_connection(message, monkeypatch):
    callbacks = []
    block = type("Connection", (), {"on_commit": callbacks.append})()
    monkeypatch.setattr(progress, "_open_blocks", lambda: [block])
    for row in range(3):
        palm.django.set_progress(row)
    assert palm.django.get_progress() is None
    for callback in callbacks[:2]:  # the last was rolled back
        callback()
    assert palm.django.get_progress() == 1


def test_view_reads_and_cancels_only_the_projects_tasks(settings):
    result = jobs.echo.enqueue()
    assert palm.django.get_progress(result) is None and palm.django.cancel(result) and not palm.django.cancel(result.id)
    [other] = table().add(request_for("mail.send"), [NewTask("", "-", b"")])
    for function, id in product([palm.django.get_progress, palm.django.cancel], [other, "missing", "\0", ""]):
        pytest.raises(exceptions.TaskResultDoesNotExist, function, id)
    settings.TASKS = {"default": {"BACKEND": f"{base.__package__}.backends.immediate.ImmediateBackend"}}
    assert palm.django.get_progress(result) is None and palm.django.cancel(result) is False


def test_failure_that_a_view_records_is_logged_only_once_its_transaction_commits(
    caplog, django_capture_on_commit_callbacks
):
    [id] = table().add(request_for("mail.send", expires=0), [NewTask("", "-", b"")])
    with django_capture_on_commit_callbacks(execute=True):
        assert table().info(id).state == "failed" and id not in caplog.text
    assert caplog.text.count(f"palm tasks show {id}") == 1


def test_admin_explains_what_it_cannot_do_and_hides_other_servers(admin_client):
    [other] = table().add(request_for("mail.send"), [NewTask("", "-", b"")])
    for id in other, "missing", "%00":
        assert admin_client.get(f"/admin/palm/task/{id}/change/").status_code == 404
    page = admin_client.post("/admin/palm/task/", {"action": "replay", "task": jobs.echo.enqueue().id}, follow=True)
    assert "only a failed task can be replayed" in page.text and other not in page.text


def test_admin_replays_only_what_is_safe_unless_a_switch_is_off(admin_client):
    def replay(*ids, **switches):
        page = admin_client.post("/admin/palm/task/", {"action": "replay", "task": ids, **switches}, follow=True)
        return html.unescape(page.text)

    def add(id, route="django.run", **options):
        table().add(request_for(route, **options), [NewTask(id, "-", b"{}")])

    for id in "plain", "refunded":
        add(id)
        add(f"after {id}", after=id)
        table().cancel(id)
    add("refund", after="refunded", when="failed")
    page = replay("after plain", "after refunded", "plain", "refunded")
    assert "Replayed 2 tasks" in page and "`palm tasks replay --no-safe refunded`" in page
    assert "cannot run until its parent 'refunded' is replayed" in page
    assert [table().info(id).state for id in ("after plain", "refunded")] == ["waiting", "failed"]
    assert "--no-safe" in replay("refunded", safe=["false", "true"])  # as a browser sends a checkbox that is on
    assert "Replayed 1 task." in replay("refunded", safe="false")
    assert LogEntry.objects.count() == 3


def test_model_of_the_admin_needs_no_table_or_migration(capsys):
    call_command("dumpdata", "palm", "--all")
    call_command("makemigrations", "--check", verbosity=0)
    assert capsys.readouterr().out.strip() == "[]"
