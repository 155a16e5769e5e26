"""The gateway in a browser, with a real cluster: the dashboard, and pages of the gateway's origin that call it."""

from __future__ import annotations

import json
import os
import re
import sqlite3
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import msgspec
import pytest
from playwright.sync_api import Browser, Dialog, Route, expect

from palm import Client, Files
from palm.core.message import FunctionCounts, Peer, Pong
from palm.errors import HandlerFailed, JobCancelled
from palm.gateway.history import Minute
from palm.gateway.journal_watch import JournalView
from palm.gateway.live import snapshot
from palm.messaging.dead_letters.file_store import DeadLetter, DeadLetterStore
from palm.runtime.client.cluster_totals import ClusterTotals
from palm.runtime.client.observer import ClientView, Observation
from palm.runtime.client.survey import InstanceStatus
from palm.tasks.counts import Backlog
from palm.wire.client_record import ClientRecord, JobRecord
from tests.browser.conftest import Open
from tests.core.nodes import published
from tests.gateway.conftest import BEARER, Served, gateway, gateway_with_token
from tests.gateway.nginx import free_port, nginx, plain_server
from tests.support import behind_stream
from tests.support.cluster import Cluster, cluster
from tests.support.examples import sampled
from tests.tasks import booking

EVIL = "<img src=x onerror='window.pwned=1'>"
MARKUP = f"{EVIL}/#?"
CLIENT = Path(__file__).parents[2] / "javascript"
POST = "url => fetch(url, {method: 'POST', body: 'harbour'}).then(response => response.text())"
TOKEN = "correct-horse"


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Served]:
    letter = DeadLetter(0, EVIL.encode() + b"\xff", ["letters.die"], f"three instances died with it {EVIL}")
    with pytest.MonkeyPatch.context() as patch, cluster() as made:
        # a private folder, without other tests' dead letters
        patch.setenv("PALM_DLQ", str(tmp_path_factory.mktemp("letters")))
        DeadLetterStore(os.environ["PALM_DLQ"], "palm").save("client", 1, [letter])
        made.serve()
        yield gateway(made)


@pytest.fixture
def own(served: Served, tmp_path: Path) -> Iterator[Cluster]:
    """Starts processes with the shared registry, and stops them after the test."""
    made = Cluster(tmp_path, served.cluster.endpoint)
    yield made
    made.end()


def test_page_shows_a_busy_instance_live(opened: Open, served: Served) -> None:
    """It updates without a reload."""
    shown = opened(served.url)
    expect(shown.locator("#servers")).to_contain_text("1 instance: 1 idle", timeout=20_000)
    url = f"{served.url}/call/letters.nap"
    nap = threading.Thread(target=lambda: urllib.request.urlopen(url, b"4", timeout=60).read())
    nap.start()
    expect(shown.locator("#servers")).to_contain_text("in nap for", timeout=20_000)
    nap.join()
    expect(shown.locator("#functions")).to_contain_text("letters.nap", timeout=20_000)
    expect(shown.locator("#servers")).to_contain_text("1 instance: 1 idle", timeout=20_000)


def test_retries_are_shown_and_their_error_cannot_reverse_its_line(opened: Open, own: Cluster, tmp_path: Path) -> None:
    journal, script = f"sqlite:///{tmp_path}/journal.db", tmp_path / "crm.py"
    script.write_text(
        "import palm\n"
        "class Crm(palm.RegisteredServer):\n"
        "    @palm.function(retries=1)\n"
        "    def sync(self, name: str) -> None:\n"
        "        raise palm.Retry(f'no file {name}', delay=3600)\n"
    )
    options = "--journal", journal, "--namespace", "retries"
    own.serve(*options, script=str(script))
    with Client(own.endpoint, journal=journal, namespace="retries") as client:
        client.enqueue_many("crm.sync", ["a\u202efdp.exe"] * 10)
    tab = opened(gateway(own, *options).url)
    expect(tab.locator("#problems")).to_contain_text("10 tasks of crm.sync await a retry", timeout=30_000)
    expect(tab.locator("#tasks")).to_contain_text(r"no file a\u202efdp.exe · crm.sync, latest")
    assert "\u202e" not in tab.content()


@pytest.mark.long
def test_application_errors_are_counted_apart_and_are_no_problem(
    opened: Open, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("PALM_DLQ", str(tmp_path))
    journal = f"sqlite:///{tmp_path}/journal.db"
    with cluster() as made, Client(made.endpoint, journal=journal) as client:
        made.serve("--journal", journal, script=f"{Path(__file__).parents[1]}/gateway/blog.py:Blog")
        url = gateway(made, "--journal", journal).url
        shown = opened(url)
        expect(shown.locator("#servers")).to_contain_text("1 idle", timeout=20_000)
        expect(shown.locator("#figures")).not_to_contain_text("application")
        list(client.map([{}] * 30, "blog.get", errors="yield"))
        expect(shown.locator("#hour")).to_contain_text("30 messages, 0 errors, 30 application errors", timeout=90_000)
        for section in "#figures", "#functions":
            expect(shown.locator(section)).to_contain_text("application errors/s")
            expect(shown.locator(f"{section} .bad")).to_have_count(0)
        expect(shown.locator("#problems")).to_contain_text("No problems")
        expect(shown.locator("#errors")).to_be_hidden()
        client.enqueue("blog.get", {"details": EVIL, "text": EVIL}, id="one")
        shown.goto(f"{url}/#task/one")
        expect(shown.locator("#task")).to_contain_text(f"blog.get answered 404 NoSuchPosting: {EVIL}", timeout=20_000)
        expect(shown.locator("#task [data-key=details]")).to_contain_text(EVIL)


@pytest.mark.long
def test_last_hour_includes_the_previous_gateway(
    opened: Open, own: Cluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """There is a chart for all functions and one for each, even if it is idle now. Errors have their own line."""
    monkeypatch.setenv("PALM_DLQ", str(tmp_path))
    minute = int(time.time() // 60) - 5
    hour = {minute + number: Minute(60.0, {"letters.odd": (600, 300 * number)}) for number in range(2)}
    (tmp_path / "hour-palm.json").write_bytes(msgspec.json.encode(hour))
    shown = opened(gateway(own).url)
    expect(shown.locator("#hour")).to_contain_text("1,200 messages, 300 errors; peak 10 messages/s", timeout=20_000)
    expect(shown.locator("#functions")).to_contain_text("letters.odd")
    for lines in ("#hour", "#functions tr:has-text('letters.odd')"):
        expect(shown.locator(f"{lines} path.ended")).to_have_count(1)
        expect(shown.locator(f"{lines} path.failed")).to_have_count(1)
        assert (shown.locator(f"{lines} path.failed").get_attribute("d") or "").count("h1") == 1, (
            "one minute had errors"
        )


def test_dead_letters_are_text(opened: Open, served: Served) -> None:
    """Their evidence and payload are never interpreted as HTML."""
    shown = opened(served.url)
    shown.locator("#dead-letters summary").first.click(timeout=20_000)
    expect(shown.locator("#dead-letters pre").first).to_have_text(f"{EVIL}\\xff")
    expect(shown.locator("#dead-letters")).to_contain_text(f"three instances died with it {EVIL}")
    assert shown.evaluate("window.pwned") is None


@pytest.mark.long
def test_dead_letters_are_replayed_and_purged(opened: Open, served: Served) -> None:
    """Delivered and purged letters are removed. One that fails again stays."""
    store = DeadLetterStore(os.environ["PALM_DLQ"], "palm")
    routes = ("letters.shout", "letters.odd", "letters.echo")
    store.save("client", 1, [DeadLetter(0, b"harbour", [route], "") for route in routes])
    shown = opened(served.url)
    for route, button, said in (
        ("letters.shout", "Replay", "Delivered to letters.shout: HARBOUR"),
        ("letters.odd", "Replay", "Replay failed: letters.odd raised"),
        ("letters.echo", "Purge", "Deleted the dead letter"),
    ):
        letter = shown.locator("#dead-letters details", has_text=route)
        letter.locator("summary").click(timeout=20_000)
        letter.get_by_role("button", name=button).click()
        expect(shown.locator("#notice")).to_contain_text(said, timeout=20_000)
    assert [one.letter.route for one in store.all_without_payloads()] == [["letters.die"], ["letters.odd"]]
    expect(shown.locator("#dead-letters details")).to_have_count(2, timeout=20_000)


def test_last_error_has_its_location_and_traceback(opened: Open, served: Served) -> None:
    """Both are shown as text."""
    with pytest.raises(urllib.error.HTTPError):
        urllib.request.urlopen(f"{served.url}/call/letters.odd", EVIL.encode(), timeout=20)
    shown = opened(served.url)
    expect(shown.locator("#errors")).to_contain_text("letters.py, line ", timeout=20_000)
    shown.locator("#errors summary").first.click()
    expect(shown.locator("#errors pre").first).to_be_visible()
    expect(shown.locator("#errors pre").first).to_contain_text(re.compile(f"Traceback.*{re.escape(EVIL)}", re.DOTALL))
    assert shown.evaluate("window.pwned") is None


def test_page_asks_for_a_token(opened: Open, own: Cluster, tmp_path: Path) -> None:
    """A wrong token is reported, and a read token shows no buttons."""
    (tmp_path / "token").write_text(TOKEN)
    shown = opened(gateway(own, "--read-token-file", str(tmp_path / "token")).url)
    for given, said in (("wrong", "the token is wrong"), (TOKEN, "live")):
        shown.get_by_label("token").fill(given, timeout=20_000)
        shown.get_by_role("button", name="Open").click()
        expect(shown.locator("#live")).to_have_text(said, timeout=20_000)
    expect(shown.locator("#servers")).to_contain_text("letters")
    expect(shown.get_by_role("button", name="Drain")).to_have_count(0)


def test_counts_of_a_silent_journal_are_greyed_out(opened: Open, served: Served) -> None:
    shown = opened(served.url)
    expect(shown.locator("#live")).to_have_text("live", timeout=20_000)
    observation, totals = Observation([], {}), ClusterTotals()
    totals.record(observation, 0.0)
    for silent_s in 7, 0:
        journal = JournalView([Backlog("mail", dispatchers=1)], silent_s=silent_s)
        opacity, problems = shown.evaluate(
            """snapshot => {
                palmGateway.show(JSON.parse(snapshot));
                return [getComputedStyle(document.querySelector("#tasks")).opacity,
                    document.querySelector("#problems").innerText];
            }""",
            json.dumps(snapshot(observation, totals, journal=journal)),
        )
        assert (float(opacity) < 1) == ("has not answered for 7 s" in problems) == bool(silent_s)


def statuses(count: int) -> Iterator[InstanceStatus]:
    for number in range(count):
        peer, server = Peer(f"{number:020x}"), f"server{number // 200}"
        instance = published(server=server, peer=peer, address="", functions=(), host="host" * 20, term=1)
        pong = Pong(1, in_flight=number % 3, busy_us=2_000_000 * (number == 7), busy_in="render")
        yield InstanceStatus(instance, pong, functions=(FunctionCounts("f" * 128, 9, 1, 1, 9, 9, (0, 9)),))


@pytest.mark.long
@pytest.mark.parametrize("count", sampled([1, 50, 1000], in_ci=[50]))
@pytest.mark.parametrize(("width", "scheme"), sampled([(1280, "light"), (390, "dark")], in_ci=[(390, "dark")]))
def test_page_fits_any_number_of_instances(opened: Open, served: Served, count: int, width: int, scheme: str) -> None:
    """Busy instances come first, all are listed on request, and the page is never wider than its window."""
    shown = opened(served.url, width, scheme)
    expect(shown.locator("#live")).to_have_text("live", timeout=20_000)
    route = "server0.f -> " * 99 + "server0.g"
    jobs = [JobRecord(number, route, 7, "w" * 999, 90, 3, 4, total=20) for number in range(min(count, 200))]
    client = ClientView(ClientRecord(EVIL, "host", jobs), 0.0, None)
    observation, totals = Observation(list(statuses(count)), {Peer("x"): client}), ClusterTotals()
    for now_s in (0.0, 1.0):
        totals.record(observation, now_s)
    # A single script, because the next event of the real cluster may arrive at any time.
    seen = shown.evaluate(
        """snapshot => {
            palmGateway.show(JSON.parse(snapshot));
            const jobs = document.querySelector("#jobs");
            const seen = {width: document.documentElement.scrollWidth, jobs: jobs.innerText,
                first: document.querySelector("#servers tbody tr").textContent,
                done: jobs.querySelector(".bar .done").getAttribute("width"),
                listed: jobs.querySelectorAll("tbody tr").length};
            document.querySelector("#servers .more")?.click();
            jobs.querySelector(".more")?.click();
            seen.all = jobs.querySelectorAll("tbody tr").length;
            seen.rows = document.querySelector("#servers tbody").rows.length;
            document.body.style.display = "none";  // painting the long lists would be slow
            return seen;
        }""",
        json.dumps(snapshot(observation, totals)),  # Playwright's own encoding would take seconds
    )
    assert seen["width"] <= width and EVIL in seen["jobs"] and "3 of 20 messages ended" in seen["jobs"]
    assert (seen["done"], seen["listed"], seen["all"]) == ("15%", min(len(jobs), 8), len(jobs))
    assert seen["rows"] == min(count, 200)
    assert ("in render for 2.0 s" in seen["first"]) == (count > 7)


def test_page_calls_and_streams_over_the_browser_websocket(browser: Browser, served: Served) -> None:
    """The JavaScript client runs in a page with the gateway's origin, as it would behind a shared proxy."""

    def give(route: Route) -> None:
        name = route.request.url.rpartition("/")[2]
        route.fulfill(content_type="text/javascript", body=(CLIENT / name).read_text())

    # The gateway's page has a content security policy that blocks other scripts.
    with browser.new_context(bypass_csp=True) as context:
        page = context.new_page()
        page.route("**/app/*", give)
        page.goto(served.url)
        said = page.evaluate(
            """async () => {
              const { PalmClient } = await import("/app/palm.js");
              const client = new PalmClient(location.origin);
              const one = new TextDecoder().decode(await client.call("letters.shout", "harbour"));
              const refused = await client.call("letters.shuot", "harbour").catch((error) => error.name);
              const numbers = Array.from({ length: 3000 }, (_, number) => String(number));
              const results = [];
              for await (const result of client.job("letters.echo", numbers, { ordered: true })) {
                results.push(result.text());
              }
              client.close();
              return [one, refused, results];
            }"""
        )
    assert said == ["HARBOUR", "NoSuchFunction", [str(number) for number in range(3000)]]


@pytest.mark.long
def test_page_behind_nginx_can_post_to_its_own_origin(browser: Browser, served: Served, tmp_path: Path) -> None:
    """With its default settings, nginx replaces the Host header, so that it no longer matches the page's Origin."""
    port, url = free_port(), gateway_with_token(served.cluster, tmp_path).url
    with nginx(tmp_path, plain_server(port, url)), browser.new_context(bypass_csp=True) as context:
        context.set_extra_http_headers(BEARER)
        page = context.new_page()
        page.goto(f"http://127.0.0.1:{port}/healthz")
        assert page.evaluate(POST, "/call/letters.shout") == "HARBOUR"


@pytest.mark.long
def test_operator_reads_logs_drains_an_instance_and_cancels_a_job(opened: Open, served: Served) -> None:
    """The drained server's absence becomes the first problem, on the first screen, and holds up the job."""
    spare = served.cluster.serve("--name", "spare")
    shown = opened(served.url)
    with Client(served.cluster.endpoint, name="nightly") as client:
        with pytest.raises(HandlerFailed):
            client.call("spare.odd", EVIL.encode())
        results = client.submit(client.job([b"0.05"] * 20_000, "spare.nap", window=8))
        next(results)
        server = shown.locator("#servers section[data-key=spare]")
        expect(server).to_contain_text(re.compile(r"\d+%\s*\d+ MiB"), timeout=20_000)
        server.get_by_role("button", name="Logs").click()
        expect(shown.locator("#log-lines")).to_contain_text(EVIL, timeout=20_000)
        shown.get_by_role("button", name="Close").click()

        server.get_by_role("button", name="Drain").click()
        assert spare.wait(60) == 0
        problem = shown.locator(".problem").first
        expect(problem).to_contain_text("Server spare has no instance", timeout=20_000)
        shown.evaluate("scrollTo(0, 0)")
        expect(problem).to_be_in_viewport()
        job = shown.locator("#jobs tr", has_text="nightly")
        expect(job).to_contain_text("no live instance of spare", timeout=20_000)
        expect(job).to_contain_text("of 20,000 messages ended")
        expect(shown.locator("#routes [data-stage='spare.nap']")).to_contain_text("no instance")

        job.get_by_role("button", name="Cancel").click()
        expect(shown.locator("#notice")).to_have_text("Cancelled the job to spare.nap.", timeout=30_000)
        with pytest.raises(JobCancelled):
            list(results)
    assert shown.evaluate("window.pwned") is None


def test_page_shows_that_a_stream_is_behind(opened: Open, tmp_path: Path) -> None:
    journal = f"sqlite:///{tmp_path}/journal.db"
    with cluster() as made:
        made.serve(script=f"{behind_stream.__file__}:Sorter")
        owner = made.start(journal, "100", script=behind_stream.__file__)
        row = opened(gateway(made, "--journal", journal).url).locator("#named-jobs tr", has_text=behind_stream.NAME)
        stage = re.compile(r"sorter.keep: watermark .* h behind\), 11 waiting, 1 late")
        expect(row).to_contain_text(stage, timeout=60_000)
        expect(row).to_contain_text(f"run by process {owner.pid} on ")


def test_page_shows_the_journal_as_text_and_replays_and_cancels_tasks(opened: Open, tmp_path: Path) -> None:
    journal = f"sqlite:///{tmp_path}/journal.db"
    with cluster() as made, Client(made.endpoint, journal=journal) as client:
        made.serve("--journal", journal, "--allow-files", str(tmp_path))
        client.run(f"nightly {MARKUP}", [b"1", b"2", b"4"], "letters.odd", max_failures=None)
        (tmp_path / "in.txt").write_text("a\n")
        client.run("split", Files(tmp_path / "in.txt"), "letters.echo", direct=True)
        client.every("0 3 * * *", "letters.echo", name="clean up", timezone="Europe/Madrid")
        client.every("0 4 * * *", "letters.removed")
        client.enqueue("django.run", {"task": "shop.tasks.charge"}, id="paid", key="acme & co")
        failing, stranded = client.enqueue("letters.fail", MARKUP, id=MARKUP), client.enqueue("mail.send", id="lonely")
        with pytest.raises(HandlerFailed):
            failing.result()
        tab = opened(gateway(made, "--journal", journal).url)
        expect(tab.locator("#problems")).to_contain_text("Tasks of mail have no dispatcher", timeout=30_000)
        expect(tab.locator("#named-jobs tbody td")).to_contain_text(["finished", f"nightly {MARKUP}", "3", "2", "1"])
        expect(tab.locator("#named-jobs tr", has_text="of the input done")).to_contain_text(
            [re.compile("split.* 100% ")]
        )
        expect(tab.locator("#tasks")).to_contain_text("0 3 * * * Europe/Madrid")
        expect(tab.locator("#tasks h3:text('Django tasks') + table")).to_contain_text("shop.tasks.charge · django1")
        expect(tab.locator("#tasks .tasks tr", has_text="paid")).to_contain_text("shop.tasks.charge")
        tab.locator("#tasks .tasks tr", has_text=MARKUP).first.get_by_role("button", name="Replay").click()
        expect(tab.locator("#tasks")).to_contain_text("attempt 2", timeout=30_000)
        expect(tab.locator("#tasks")).not_to_contain_text("attempt 1")
        tab.locator("#tasks tr", has_text="lonely").get_by_role("button", name="Cancel").click()
        expect(tab.locator("#tasks tr", has_text="lonely")).to_contain_text("cancelled", timeout=30_000)
        expect(tab.locator("#tasks")).to_contain_text("No running instance has the function letters.removed.")
        expect(tab.locator("#tasks h3:text('Errors of tasks') + table")).to_contain_text("letters.fail, latest")
        found = tab.locator("#tasks h3:text('Found tasks') + div tbody tr")
        tab.get_by_label("key", exact=True).fill("acme & co")
        tab.get_by_role("button", name="Find tasks").click()
        expect(found).to_have_text([re.compile("waiting.*paid")])
        tab.get_by_label("key", exact=True).clear()
        tab.get_by_label("state").select_option("failed")
        tab.get_by_label("function", exact=True).fill("mail.send")
        tab.get_by_role("button", name="Find tasks").click()
        expect(found).to_have_text([re.compile("cancelled.*lonely")])
        tab.get_by_label("task id").fill(MARKUP)
        tab.get_by_role("button", name="Find tasks").click()
        expect(found.locator("details p")).to_have_count(2)
        assert stranded.info().is_cancelled and tab.evaluate("window.pwned") is None


def test_replay_button_resumes_a_pipeline_and_asks_before_it_takes_a_risk(browser: Browser, tmp_path: Path) -> None:
    """The test opens its own tab, because the shared one accepts every dialog."""
    journal, questions = f"sqlite:///{tmp_path}/journal.db", []

    def click(id: str, *, confirms: bool) -> None:
        def answer(dialog: Dialog) -> None:
            questions.append(dialog.message)
            dialog.accept() if confirms else dialog.dismiss()

        tab.goto(f"{url}/#task/{id}")
        expect(tab.locator("#task h2")).to_have_text(f"Task {id}", timeout=20_000)
        tab.once("dialog", answer)
        tab.locator("#task").get_by_role("button", name="Replay").click()
        expect(tab.locator("#task button:disabled")).to_have_count(0, timeout=20_000)  # until the action has ended

    def calls(id: str) -> list[str]:
        client.task(id).results(timeout=60)
        return sorted((tmp_path / id / "log").read_text().split())

    routes = {
        "plain": ["desk.book", "desk.confirm"],
        "split": ["desk.book_two", "desk.confirm"],
        "joint": ["desk.book_two", "desk.forward", "desk.confirm"],
        "once": ["desk.book", "desk.confirm_once"],
        "refunded": ["desk.book", "desk.confirm"],
    }
    risks = {"split": "all its inputs", "joint": "--no-resume", "once": "at_most_once", "refunded": repr(MARKUP)}
    with cluster() as made, Client(made.endpoint, journal=journal) as client, browser.new_page() as tab:
        made.serve("--journal", journal, script=booking.__file__)
        for id, route in routes.items():
            (tmp_path / id).mkdir()
            with pytest.raises(HandlerFailed):
                client.enqueue(route, bytes(tmp_path / id), id=id).result(timeout=60)
            (tmp_path / id / "log").unlink()
            (tmp_path / id / "fixed").touch()
        client.enqueue("desk.forward", id=MARKUP, after="refunded", when="failed").result(timeout=60)
        client.enqueue("desk.confirm_once", id="cancelled", delay=3600).cancel()  # only the registry knows its option
        url = gateway(made, "--journal", journal).url
        tab.goto(f"{url}/#task/plain")
        tab.locator("#task").get_by_role("button", name="Replay").click()
        expect(tab.locator("#notice")).to_contain_text("will run again", timeout=20_000)
        assert calls("plain") == ["confirm7"]
        for id, risk in (risks | {"cancelled": "at_most_once"}).items():
            click(id, confirms=False)
            assert risk in questions.pop() and client.task(id).state == "failed"
        for id in risks:
            click(id, confirms=True)
            expect(tab.locator("#notice")).to_contain_text(f"Task {id} will run again", timeout=20_000)
        assert calls("once") == calls("refunded") == ["confirm7"]
        assert calls("split") == ["confirm7", "confirm8"]
        assert calls("joint") == ["book", "confirm7", "confirm8"]
        assert client.task("cancelled").state == "failed" and tab.evaluate("window.pwned") is None


def test_page_names_the_limit_for_which_tasks_wait(opened: Open, tmp_path: Path) -> None:
    journal = f"sqlite:///{tmp_path}/journal.db"
    with cluster() as made, Client(made.endpoint, journal=journal) as client:
        made.serve("--journal", journal)
        client.enqueue_many("letters.echo", [b"1", b"2"], key=MARKUP, key_rate="1/h")
        tab = opened(gateway(made, "--journal", journal).url)
        expect(tab.locator("#tasks")).to_contain_text("its key_rate of 1/h at letters.echo", timeout=30_000)


@pytest.mark.sample("read")
@pytest.mark.parametrize("token", ["read", "operator"])
def test_page_of_one_task_follows_it_and_shows_its_payload_only_to_an_operator(
    opened: Open, own: Cluster, tmp_path: Path, token: str
) -> None:
    journal = f"sqlite:///{tmp_path}/journal.db"
    (tmp_path / "token").write_text(TOKEN)
    with Client(journal=journal) as client, closing(sqlite3.connect(tmp_path / "journal.db")) as database:
        parent = client.enqueue("mail.send", f"secret {EVIL}", id=MARKUP, key="tenant-7", limit=3)
        client.enqueue("mail.send", id="receipt", after=parent)
        url = gateway(own, "--journal", journal, f"--{token}-token-file", str(tmp_path / "token")).url
        tab = opened(url)
        tab.goto(f"{url}/#task/receipt")
        tab.fill("#token", TOKEN)
        tab.keyboard.press("Enter")
        page = tab.locator("#task")
        expect(page).to_contain_text("no dispatcher is running for server 'mail'", timeout=20_000)
        parent.cancel()
        page.get_by_role("link", name=MARKUP).click()
        expect(page).to_contain_text("tenant-7, at most 3 at once", timeout=20_000)
        with database:
            database.execute("UPDATE palm_tasks SET progress = ? WHERE number = 1", [b'{"rows": 400, "at": "secret"}'])
        expect(page).to_contain_text('"rows":400', timeout=20_000)
        assert page.inner_text().count("secret") == (2 if token == "operator" else 0)
        expect(page.get_by_role("button", name="Replay")).to_have_count(int(token == "operator"))
        expect(tab.locator("#tasks")).to_be_hidden()
        page.get_by_role("link", name="All tasks").click()
        tab.locator("#tasks").get_by_role("link", name="receipt").first.click()
        expect(page.locator("h2")).to_have_text("Task receipt")
        assert tab.evaluate("window.pwned") is None


@pytest.mark.long
def test_totals_agree_with_the_lists_and_the_navigation_leads_to_them(opened: Open, tmp_path: Path) -> None:
    """A snapshot holds 50 failed tasks, and newer cancelled ones must not take their place."""
    journal = f"sqlite:///{tmp_path}/journal.db"
    with cluster() as made, Client(made.endpoint, journal=journal) as client:
        made.serve("--journal", journal)
        for task in client.enqueue_many("letters.fail", [f"x{number}" for number in range(93)]):
            with pytest.raises(HandlerFailed):
                task.result()
        for task in client.enqueue_many("letters.echo", ["x"] * 7, delay=3600):
            task.cancel()
        tab = opened(gateway(made, "--journal", journal).url)
        link = tab.get_by_role("navigation").get_by_role("link", name="Tasks 93 failed")
        link.click(timeout=30_000)
        expect(tab.locator("#tasks h2")).to_be_in_viewport()
        expect(tab.get_by_role("navigation")).not_to_contain_text("Named jobs")
        expect(tab.locator("#tasks .more")).to_have_text(["Show 50 of 93", "Show 50 of 93", "Show 50 of 100"])
        tab.get_by_role("button", name="Show 50 of 93").last.click()
        expect(tab.locator("#tasks h3:text('Failed tasks') + div tbody .state")).to_have_text(["failed"] * 50)
        expect(tab.locator("#tasks")).to_contain_text("Showing 50 of 93. To see all, run palm tasks ls --state failed")
        tab.get_by_role("navigation").get_by_role("link", name="Servers").click()
        expect(tab.locator("#servers h2")).to_be_in_viewport()
        expect(link).to_be_in_viewport()
