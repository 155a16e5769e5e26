"""Tasks on real processes with each kind of journal: from Python, from the shell and over HTTP."""

from __future__ import annotations

import hashlib
import json
import sys
import time
from collections.abc import Iterator
from contextlib import closing, redirect_stderr, redirect_stdout
from io import BytesIO, TextIOWrapper
from pathlib import Path
from typing import Any, NamedTuple

import httpx
import jsonschema_rs
import psycopg
import pytest
import sqlalchemy
from sqlalchemy.orm import Session

from palm import AsyncClient, Client, HandlerFailed, NoSuchTask
from palm.cli.main import main
from palm.errors import BadRequest, JournalError
from tests.gateway.conftest import gateway
from tests.support import forked
from tests.support.aio import in_loop
from tests.support.cluster import Cluster, cluster, wait_until

LEDGER = str(Path(__file__).with_name("ledger.py"))
TOKENS = {name: {"Authorization": f"Bearer {name}-token"} for name in ("call", "read", "operator")}


class Site(NamedTuple):
    cluster: Cluster
    journal: str
    client: Client
    http: httpx.Client

    def tasks(self, *arguments: str) -> tuple[int, str, str]:
        """Run `palm tasks` in this process, and return its exit code, stdout and stderr."""
        out, errors = (TextIOWrapper(BytesIO(), "utf-8", write_through=True) for _ in range(2))
        with redirect_stdout(out), redirect_stderr(errors):
            code = main(["tasks", *arguments, "--journal", self.journal])
        return code, out.buffer.getvalue().decode(), errors.buffer.getvalue().decode()


@pytest.fixture(scope="module", params=["sqlite", "postgresql"])
def site(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    """A server that dispatches, a gateway with tokens, and a client, on one journal."""
    folder = tmp_path_factory.mktemp("site")
    journal = f"sqlite:///{folder}/journal.db"
    if request.param == "postgresql":
        server = request.getfixturevalue("postgres_server")
        with psycopg.connect(f"{server}/postgres", autocommit=True) as connection:
            connection.execute(f"CREATE DATABASE tasks_{(name := time.time_ns())}")
        journal = f"{server}/tasks_{name}"
    options = ["--journal", journal, "--forward-header", "X-Tenant"]
    for token in TOKENS:
        (folder / token).write_text(f"{token}-token")
        options += [f"--{token}-token-file", str(folder / token)]
    with pytest.MonkeyPatch.context() as patch, cluster() as real_cluster:
        patch.setenv("LEDGER", str(folder / "ledger"))
        real_cluster.serve("--journal", journal, script=LEDGER)
        url = gateway(real_cluster, *options).url
        with (
            closing(Client(real_cluster.endpoint, journal=journal)) as client,
            httpx.Client(base_url=url, headers=TOKENS["call"], timeout=60, trust_env=False) as http,
        ):
            yield Site(real_cluster, journal, client, http)


postgres_only = pytest.mark.parametrize("site", ["postgresql"], indirect=True)
sqlite_only = pytest.mark.parametrize("site", ["sqlite"], indirect=True)


def test_tasks_run_in_bulk_after_a_delay_on_a_schedule_and_from_a_function(site: Site) -> None:
    client, started_at = site.client, time.time()
    schedule = client.every("* * * * * *", "ledger.square", 5, name="each second", timezone="Europe/Madrid")
    delayed, expiring = client.enqueue("ledger.square", 4, delay=0.5), client.enqueue("ledger.header", "x", keep=0)
    assert [task.result(returns=int) for task in client.enqueue_many("ledger.square", range(5))] == [0, 1, 4, 9, 16]
    assert client.task(client.call("ledger.later", 3, returns=str)).result() == b"9"
    assert delayed.result() == b"16" and (delayed.info().started_at or 0) >= started_at + 0.5
    wait_until(lambda: client.schedules() != [schedule], 30, lambda: "the schedule did not fire")
    assert client.task(schedule.next_task_id).result() == b"25" and client.unschedule("each second")
    with pytest.raises(NoSuchTask):
        expiring.result()


def test_failed_task_is_inspected_and_replayed_from_the_shell(site: Site, tmp_path: Path) -> None:
    path = tmp_path / "invoice"
    assert site.tasks("enqueue", "ledger.read", str(path), "--id", "invoice-7")[:2] == (0, "invoice-7\n")
    with pytest.raises(HandlerFailed, match="FileNotFoundError"):
        site.client.task("invoice-7").result()
    assert "invoice-7  failed  ledger.read" in site.tasks("ls", "--state", "failed")[1]
    output = site.tasks("show", "invoice-7")[1]
    assert "Traceback" in output and str(path) in output and "try 2" in output
    assert str(path) not in site.http.get("/tasks?id=invoice-7", headers=TOKENS["read"]).text
    path.write_text("paid")
    assert json.loads(site.tasks("replay", "--all", "--server", "ledger", "--json")[1])["replayed"] == 1
    assert site.client.task("invoice-7").result() == b"paid"
    assert site.tasks("show", "invoice-7", "--result") == (0, "paid", "")


@sqlite_only
def test_options_and_bulk_operations_from_the_shell_and_over_http(site: Site) -> None:
    http, operator = site.http, TOKENS["operator"]
    assert http.post("/tasks/pause?target=ledger.header").status_code == 403
    assert http.post("/tasks/pause?function=ledger.header", headers=operator).status_code == 400
    assert http.post("/tasks/pause?target=ledger.header", headers=operator).json() == {"paused": ["ledger.header"]}
    assert site.tasks("enqueue", "ledger.header", "x", "--id", "held", "--key", "k", "--expires", "600")[0] == 0
    http.post("/enqueue/ledger.square?id=next&after=held&key=j&expires=2999-01-01T00:00:00Z", content="3")
    [found] = http.get("/tasks?id=next", headers=TOKENS["read"]).json()
    assert (found["key"], found["is_blocked"], found["start_by"]) == ("j", True, 32_472_144_000)
    assert http.post("/enqueue/ledger.square?after=typo").status_code == 404
    assert (
        "the tasks of ledger.header are paused" in site.cluster.palm("why", "--journal", site.journal).stdout.decode()
    )
    assert site.tasks("cancel", "--all", "--function", "ledger.header")[2] == "palm tasks: 1 cancelled\n"
    assert "DependencyFailed: the task did not run, because task 'held' was cancelled" in site.tasks("errors")[1]
    assert site.tasks("replay", "held", "next")[0] == site.tasks("resume", "ledger")[0] == 0
    assert http.get("/tasks/next/result?wait=30").content == b"9"
    assert http.put("/schedules/s?cron=@yearly&route=ledger.gone&overlap=false").json()["overlap"] is False
    assert "needs ledger.gone" in site.tasks("schedules")[2] and site.client.unschedule("s")
    assert http.post("/tasks/cancel?server=nobody", headers=operator).json() == {"cancelled": 0, "left": 0}


def test_unique_limit_and_progress_from_the_shell_and_over_http(site: Site) -> None:
    options = "--unique", "product-7", "--key", "tenant", "--limit", "3", "--delay", "3600"
    id = site.tasks("enqueue", "absent.index", "7", *options)[1].strip()
    assert site.tasks("enqueue", "absent.index", "7", *options)[1].strip() == id
    absorbed = site.http.post("/enqueue/absent.index?unique=product-7&id=other", content="7").json()
    assert absorbed == {"id": id, "url": f"/tasks/{id}"}
    with site.client._tasks.table.journal.transaction() as tx:
        tx.execute("UPDATE palm_tasks SET progress = ? WHERE id = ?", [b'{"rows":400,"at":"ann"}', id])
    assert ' progress  {"rows": 400, "at": "ann"}' in site.tasks("show", id)[1]
    status = site.http.get(f"/tasks/{id}").json()
    assert (status["limit"], status["progress"]) == (3, {"rows": 400, "at": "ann"})
    [listed] = site.http.get(f"/tasks?id={id}", headers=TOKENS["read"]).json()
    assert listed["progress"] == {"rows": 400, "at": "…"}
    assert site.http.post("/enqueue/absent.index?key=k&limit=many").status_code == 400
    assert site.http.post("/enqueue/absent.index?limit=2").status_code == 400
    assert site.tasks("delete", id)[0] == 0


def test_missing_dispatcher_is_reported_by_palm_why_palm_tasks_and_metrics(site: Site) -> None:
    task = site.client.enqueue("nobody.home")
    why = site.cluster.palm("why", "--journal", site.journal).stdout.decode()
    assert "tasks of nobody: 1 waiting" in why and "no dispatcher is running for server 'nobody'" in why
    assert "no dispatcher is running for server 'nobody'" in site.tasks()[2]
    assert "no dispatcher is running" in site.http.get(f"/tasks/{task.id}").json()["detail"]
    expected = 'palm_tasks{server="nobody",state="waiting"} 1', 'palm_task_dispatchers{server="ledger"} 1'
    wait_until(
        lambda: set(expected) <= set(site.http.get("/metrics", headers=TOKENS["read"]).text.splitlines()), 30, str
    )
    assert site.tasks("cancel", task.id) == (0, "", "palm tasks: 1 cancelled\n") and task.info().is_cancelled


@sqlite_only
@pytest.mark.parametrize(
    ("arguments", "complaint"),
    [(["show", "nothing"], "there is no task 'nothing'"), (["replay"], "either task ids or --all")],
)
def test_mistake_in_the_shell_is_one_line(site: Site, arguments: list[str], complaint: str) -> None:
    code, _, text = site.tasks(*arguments)
    assert code == 1 and complaint in text and text.count("\n") == 1


def test_http_accepts_a_task_and_serves_its_status_as_the_openapi_document_says(site: Site) -> None:
    http, id = site.http, "order/7 ü{}?#%"
    accepted = http.post("/enqueue/ledger.header", params={"id": id}, content="X-Tenant", headers={"X-Tenant": "acme"})
    assert accepted.status_code == 202 and accepted.json() == {"id": id, "url": accepted.headers["Location"]}
    status = http.get(accepted.headers["Location"], params={"wait": 30}).json()
    assert (status["id"], status["state"], status["results"]) == (id, "done", [{"text": "acme"}])
    again = http.post("/enqueue/ledger.header", content="other", headers={"Idempotency-Key": id.replace("ü", "u")})
    assert http.get(f"{again.headers['Location']}/result?wait=30").status_code == 204
    same, other = (http.post("/enqueue/ledger.header", params={"id": id}, content=text) for text in ("X-Tenant", "X"))
    assert (same.status_code, other.status_code) == (202, 202) and "Palm-Warning" not in same.headers
    assert other.json()["warning"] == other.headers["Palm-Warning"] and "ignored this payload" in other.text
    assert http.get(f"{status['url']}/result").content == b"acme"
    document = http.get("/openapi.json").json()
    for name, value in ("Accepted", accepted.json()), ("Task", status):
        jsonschema_rs.validate(document | {"$ref": f"#/components/schemas/{name}"}, value)
    assert "202" in document["paths"]["/enqueue/{route}"]["post"]["responses"]


@sqlite_only
def test_nanoseconds_are_truncated_in_http_requests_and_task_payloads(site: Site) -> None:
    sent, received = b'"2026-12-31T23:59:59.999999999Z"', "2026-12-31T23:59:59.999999+00:00"
    assert site.http.post("/call/ledger.isoformat", content=sent).text == received
    assert site.http.post("/job/ledger.isoformat", content=sent).json()["text"] == received
    url = site.http.post("/enqueue/ledger.isoformat", content=sent).headers["Location"]
    assert site.http.get(f"{url}/result?wait=30").text == received
    task = site.client.enqueue("ledger.isoformat", sent)
    assert (task.result(returns=str), task.payload()) == (received, sent)


@sqlite_only
def test_http_cancels_replays_and_deletes_a_task(site: Site) -> None:
    http = site.http
    url = http.post("/enqueue/ledger.square?at=2100-01-01T01:00:00.000000999+01:00", content="6").headers["Location"]
    assert http.get(url).json()["due_at"] == 4102444800
    assert [http.get(f"{url}/result?wait=0.01").status_code, http.post(f"{url}/replay").status_code] == [202, 409]
    assert http.post(f"{url}/cancel").json()["error"]["error"] == "JobCancelled"
    assert http.get(f"{url}/result").status_code == 410
    assert http.post(f"{url}/replay", headers=TOKENS["operator"]).status_code == 202
    assert http.get(f"{url}/result?wait=30").text == "36"
    assert [http.post(f"{url}/cancel").status_code, http.delete(url).status_code] == [409, 204]
    assert http.get(url).json()["error"] == "NoSuchTask" and http.get(url).status_code == 404


@sqlite_only
def test_http_manages_schedules(site: Site) -> None:
    query = {"cron": "0 3 * * *", "route": "ledger.square", "timezone": "Asia/Tokyo"}
    schedule = site.http.put("/schedules/nightly", params=query, content="2").json()
    assert schedule["next_at"] % 86_400 == 18 * 3600
    assert site.http.get("/schedules", headers=TOKENS["read"]).json() == [schedule]
    assert "nightly  0 3 * * *  Asia/Tokyo" in site.tasks("schedules")[1]
    assert [site.http.delete("/schedules/nightly").status_code for _ in range(2)] == [204, 404]


@sqlite_only
@pytest.mark.parametrize(
    ("token", "request_line", "status"),
    [
        ("read", "POST /enqueue/ledger.square", 403),
        ("operator", "POST /enqueue/ledger.square", 403),
        ("call", "POST /enqueue/ledger._logs", 403),
        ("call", "PUT /schedules/a?cron=@daily&route=ledger._logs", 403),
        ("call", "GET /tasks/logs", 403),
        ("read", "GET /tasks/logs", 403),
        ("read", "POST /tasks/logs/cancel", 403),
        ("read", "DELETE /schedules/a", 403),
        ("call", "GET /tasks", 403),
        ("read", "GET /tasks?state=waiting&limit=1", 200),
        ("operator", "GET /tasks/logs", 200),
        ("operator", "GET /tasks/logs?wait=nan", 400),
        ("read", "GET /tasks?state=lost", 400),
        ("read", "GET /tasks?state=failed&state=waiting", 400),
        ("call", "POST /enqueue/ledger.square?delay=soon", 400),
        ("call", "POST /enqueue/ledger.square?expire=5", 400),
        ("call", "POST /enqueue/ledger.square?after[]=logs", 400),
        ("call", "POST /enqueue/ledger.square?api_key=x", 400),
        ("call", "PUT /schedules/a?cron=@daily&route=ledger.square&key=k", 400),
        ("call", "POST /enqueue/ledger.square?at=2030-01-01", 400),
        ("call", "PUT /schedules/a?cron=daily&route=ledger.square", 400),
    ],
)
def test_http_checks_tokens_and_parameters(site: Site, token: str, request_line: str, status: int) -> None:
    site.client.enqueue("ledger._logs", id="logs", delay=3600)
    method, path = request_line.split()
    assert site.http.request(method, path, headers=TOKENS[token]).status_code == status


@postgres_only
def test_route_that_is_too_long_for_postgresql_is_refused_before_it_is_due(site: Site) -> None:
    """A route that compresses well is accepted."""
    client = site.client
    varied = [f"absent.f{hashlib.sha256(bytes([number])).hexdigest()}" for number in range(80)]
    for store in (
        lambda route: client.enqueue(route, b""),
        lambda route: client.enqueue(route, b"", delay=60),
        lambda route: client.enqueue(route, b"", key="long"),
        lambda route: client.every("@yearly", route, name="long"),
    ):
        with pytest.raises(JournalError, match="route as too long"):
            store(varied)
        store(varied[:1] * 80)
    stored = [task for task in client.tasks(limit=1000) if task.route.startswith("absent.")]
    assert len(stored) == 3 and client.unschedule("long")
    for task in stored:
        client.task(task.id).cancel()


@postgres_only
def test_task_commits_and_rolls_back_with_the_applications_transaction(site: Site) -> None:
    client = site.client
    with psycopg.connect(site.journal, row_factory=psycopg.rows.dict_row) as connection:
        lost = client.enqueue("ledger.square", 2, connection=connection)
        connection.rollback()
        kept = client.enqueue("ledger.square", 3, id="with order", connection=connection)
        assert client.enqueue("ledger.square", 4).result() == b"16", "the open transaction must not block other tasks"
        with pytest.raises(NoSuchTask):
            kept.info()
    assert kept.result() == b"9"
    with pytest.raises(NoSuchTask):
        lost.info()
    with pytest.raises(BadRequest, match="needs a blocking connection"):
        client.enqueue("ledger.square", 3, connection=site.journal)


@postgres_only
def test_task_commits_with_a_session_of_sqlalchemy(site: Site) -> None:
    engine = sqlalchemy.create_engine(site.journal.replace("://", "+psycopg://"), poolclass=sqlalchemy.NullPool)
    with Session(engine) as session:
        lost = site.client.enqueue("ledger.square", 2, connection=session.connection().connection.driver_connection)
        session.rollback()
        kept = site.client.enqueue("ledger.square", 3, connection=session.connection().connection.driver_connection)
        session.commit()
    assert kept.result() == b"9" and lost.id not in [task.id for task in site.client.tasks()]


@postgres_only
@in_loop
async def test_async_client_enqueues_in_the_applications_transaction(site: Site) -> None:
    async with AsyncClient(site.cluster.endpoint, journal=site.journal) as client:
        async with await psycopg.AsyncConnection.connect(site.journal) as connection:
            tasks = await client.enqueue_many("ledger.square", [5, 6], connection=connection)
        assert [await task.result() for task in tasks] == [b"25", b"36"]


@sqlite_only
def test_server_does_not_start_with_a_journal_that_can_never_work(site: Site, tmp_path: Path) -> None:
    (tmp_path / "notes.txt").write_text("These are not the pages of a database.\n" * 100)
    for journal, code, complaint in ("redis://host", 2, "redis://"), (tmp_path / "notes.txt", 1, "not a database"):
        ended = site.cluster.palm("run", LEDGER, "--journal", str(journal))
        assert ended.returncode == code and complaint in ended.stderr.decode()


PRODUCER = """
import sys, palm
client = palm.Client(journal=sys.argv[1])
for number in range(int(sys.argv[2])):
    while True:
        try:
            print(client.enqueue("ledger.square", number, id=number).id, flush=True)
            break
        except palm.JournalError:
            pass
sys.stdin.read()
"""


@pytest.mark.parametrize("kind", ["sqlite", pytest.param("postgresql", marks=pytest.mark.long)])
def test_results_equal_a_serial_computation_after_killing_everything_in_turn(
    kind: str, request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two producers, each server, the registry, the database's sessions, and then both servers at once are killed."""
    count, ledger, limit = 80, tmp_path / "ledger", tmp_path / "limit"
    ledger.touch()
    limit.write_text("10")
    monkeypatch.setenv("LEDGER", str(ledger))
    journal = f"sqlite:///{tmp_path}/journal.db" if kind == "sqlite" else request.getfixturevalue("postgres_url")

    def wait_for_progress() -> None:
        """Let ten more tasks run. The following ones wait in their functions, so that every kill interrupts work."""
        goal = int(limit.read_text()) + 10
        limit.write_text(str(goal))
        wait_until(lambda: len(ledger.read_text().split()) >= goal, 120, lambda: f"stuck before {goal} runs")

    def produce_and_kill(*at_lines: int) -> None:
        program = [sys.executable, "-c", PRODUCER, journal, str(count)]
        producers: list[Any] = [forked.Popen(program, stdin=-1, stdout=-1) for _ in at_lines]
        for producer, lines in zip(producers, at_lines, strict=True):
            with producer:
                try:
                    assert all(producer.stdout.readline() for _ in range(lines))
                finally:
                    producer.kill()

    with cluster() as real_cluster, closing(Client(journal=journal)) as client:
        servers = [real_cluster.serve("--journal", journal, script=LEDGER) for _ in range(2)]
        produce_and_kill(20, count)
        for index in 0, 1:
            wait_for_progress()
            servers[index].kill()
            servers[index] = real_cluster.serve("--journal", journal, script=LEDGER)
        assert real_cluster.registry is not None
        real_cluster.registry.kill()
        wait_for_progress()
        real_cluster.start_registry()
        if kind == "postgresql":
            with psycopg.connect(journal) as connection:
                others = "datname = current_database() AND pid <> pg_backend_pid()"
                connection.execute(f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE {others}")
        wait_for_progress()
        marks = [tmp_path / f"waiting-{server.pid}" for server in servers]
        for mark in marks:
            mark.unlink(missing_ok=True)
        wait_until(lambda: any(map(Path.exists, marks)), 120, lambda: "no task is running")
        for server in servers:
            server.kill()
        limit.unlink()
        real_cluster.serve("--journal", journal, script=LEDGER)
        assert [client.task(n).result(timeout=120, returns=int) for n in range(count)] == [n * n for n in range(count)]
        assert len(client.tasks(limit=1000)) == count and max(task.attempts for task in client.tasks(limit=1000)) > 1


@sqlite_only
def test_example_shop_gets_its_receipt_from_a_real_worker(site: Site, tmp_path: Path, monkeypatch) -> None:
    from fastapi.testclient import TestClient

    from examples.tasks import app, receipts

    monkeypatch.setenv("PALM_JOURNAL", f"sqlite:///{tmp_path}/shop.db")
    monkeypatch.setenv("RECEIPTS", str(tmp_path))
    with TestClient(app.app) as web:
        url = web.post("/orders", json={"number": 7, "item": "rope", "cents": 1250}).headers["Location"]
    site.cluster.serve(script=receipts.__file__)
    with TestClient(app.app) as web:
        wait_until(lambda: web.get(url).json()["state"] == "done", 60, lambda: web.get(url).text)
        assert web.get(url).json()["receipt"] == (tmp_path / "7.txt").read_text() == "Order 7: rope, 12.50 EUR"
