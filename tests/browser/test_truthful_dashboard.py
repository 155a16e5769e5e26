"""The dashboard shows no old figures as live, acts only on what was aimed at, and recovers from bad tokens."""

from __future__ import annotations

import re
import shlex
import shutil
import sqlite3
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import repeat
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import Browser, Dialog, Locator, Page, expect

from palm import Client
from palm.errors import DependencyFailed, JobCancelled
from palm.messaging.dead_letters.file_store import DeadLetter, DeadLetterStore
from palm.messaging.dead_letters.journal_store import JournalDeadLetterStore
from tests.browser.conftest import Open
from tests.gateway.conftest import gateway
from tests.support.cluster import Cluster, cluster, palm
from tests.support.proxy import proxy_to
from tests.tasks import booking

WAIT_MS = 30_000
OUT_OF_DATE = "the journal's data is out of date"


@pytest.fixture(scope="module")
def registry() -> Iterator[Cluster]:
    expect.set_options(timeout=WAIT_MS)
    with cluster() as made:
        yield made
    expect.set_options(timeout=None)


@pytest.fixture
def own(registry: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    """Starts processes with the shared registry, and stops them after the test."""
    monkeypatch.setenv("PALM_DLQ", str(tmp_path / "letters"))
    made = Cluster(tmp_path, registry.endpoint)
    yield made
    made.end()


@pytest.fixture
def journal(tmp_path: Path) -> str:
    return f"sqlite:///{tmp_path}/data/journal.db"


def is_grey(element: Locator) -> bool:
    return bool(element.evaluate("element => element.closest('.stale') !== null"))


def run_commands(problem: Locator) -> str:
    """Paste each command of a problem, and return their output."""
    runs = [palm(*shlex.split(command)[1:]) for command in problem.locator("code").all_text_contents()]
    assert runs and all(run.returncode == 0 for run in runs), runs
    return "".join(run.stdout.decode() for run in runs)


def sign_in(tab: Page, token: str) -> None:
    tab.get_by_label("token").fill(token)
    tab.get_by_role("button", name="Open").click()


def test_lost_sqlite_file_is_a_problem_until_it_is_back(
    opened: Open, own: Cluster, journal: str, tmp_path: Path
) -> None:
    folder, moved = tmp_path / "data", tmp_path / "moved"
    with Client(journal=journal) as client:
        client.enqueue("mail.send", id="one")
    url = gateway(own, "--journal", journal).url
    tab = opened(url)

    def expect_journal(*, is_up: bool) -> None:
        expect(tab.locator("#live")).to_have_text("live" if is_up else OUT_OF_DATE)
        assert f"palm_journal_up {is_up:d}" in tab.request.get(f"{url}/metrics").text()
        assert is_grey(tab.locator("#tasks")) == is_grey(tab.locator("#task")) != is_up

    expect(tab.locator("#tasks")).to_contain_text("mail.send")
    folder.rename(moved)
    expect_journal(is_up=False)
    expect(tab.locator("#problems")).to_contain_text("has been deleted or replaced")
    shutil.copytree(moved, folder)  # the gateway's connections still lead to the original
    tab.goto(f"{url}/#task/one")
    expect(tab.locator("#task")).to_contain_text("has been deleted or replaced")
    expect_journal(is_up=False)
    shutil.rmtree(folder)
    moved.rename(folder)
    expect_journal(is_up=True)


def test_task_page_is_out_of_date_while_postgres_hangs(opened: Open, own: Cluster, postgres_url: str) -> None:
    address = urlsplit(postgres_url).netloc.rpartition("@")[2]
    with Client(journal=postgres_url) as client, proxy_to(address) as link:
        task = client.enqueue("mail.send", id="one")
        url = gateway(own, "--journal", postgres_url.replace(address, link.endpoint)).url
        tab = opened(url)
        tab.goto(f"{url}/#task/one")
        expect(tab.locator("#task .state")).to_have_text("waiting")
        link.stall()
        task.cancel()
        expect(tab.locator("#task")).to_contain_text("No answer since")
        expect(tab.locator("#live")).not_to_have_text("live")
        assert is_grey(tab.locator("#task"))
        link.resume()
        expect(tab.locator("#task .state")).to_have_text("cancelled")
        expect(tab.locator("#live")).to_have_text("live")
        assert not is_grey(tab.locator("#task"))


def test_found_tasks_follow_the_submitted_search(opened: Open, own: Cluster, journal: str) -> None:
    with Client(journal=journal) as client:
        first = client.enqueue("mail.send", id="first")
        tab = opened(gateway(own, "--journal", journal).url)
        found = tab.locator("#tasks h3:text('Found tasks') + div tbody a")
        tab.get_by_label("state").select_option("waiting")
        tab.get_by_role("button", name="Find tasks").click()
        expect(found).to_have_text(["first"])
        tab.get_by_label("task id").fill("half typed")
        first.cancel()
        client.enqueue("mail.send", id="second")
        expect(found).to_have_text(["second"])
        tab.route("**/tasks?*", lambda route: None)  # never answered
        expect(tab.locator("#tasks")).to_contain_text("No answer since")
        assert is_grey(found)
        tab.unroute_all()


def test_button_acts_only_on_the_row_that_was_aimed_at(opened: Open, own: Cluster, journal: str) -> None:
    """The page's clock stands still, so each click follows the change at once, however busy the machine is."""
    with Client(journal=journal) as client:
        for id in "abcd":
            client.enqueue("mail.send", id=id).cancel()
        tab = opened(gateway(own, "--journal", journal).url)
        rows = tab.locator("#tasks h3:text('Found tasks') + div tbody tr")
        client.enqueue("mail.send", id="waits")  # or the first replay would add an alert above the rows
        expect(tab.locator("#problems")).to_contain_text("no dispatcher")
        tab.get_by_label("state").select_option("failed")
        tab.get_by_role("button", name="Find tasks").click()
        rows.first.get_by_role("button", name="Replay").hover()
        expect(tab.locator("button:disabled")).to_have_count(0)
        tab.evaluate("() => { const now = performance.now(); performance.now = () => now; }")

        def click(count: int = 1) -> None:
            tab.mouse.down(click_count=count)
            tab.mouse.up(click_count=count)

        click()
        expect(rows.locator("a")).to_have_text(list("cba"))
        click()  # a slow double click
        client.task("c").delete()  # another operator makes the rows move
        expect(rows.locator("a")).to_have_text(list("ba"))
        click()
        tab.evaluate("delete performance.now")
        expect(rows.first.get_by_role("button")).to_be_enabled()
        click(2)
        rows.last.get_by_role("button").click()
        expect(rows.locator("a")).to_have_text(["b"])
        assert [client.task(id).state for id in "abd"] == ["waiting", "failed", "waiting"]


def test_named_jobs_with_problems_get_reasons_and_commands_that_work(
    opened: Open, own: Cluster, journal: str, tmp_path: Path
) -> None:
    def broken_source() -> Iterator[bytes]:
        yield b"2"
        raise OSError("the share is gone")

    def problem(name: str) -> Locator:
        return tab.locator(".problem", has_text=f"The named job {name} ")

    odd, options = "it's `odd`", ["--journal", journal, "--namespace", "jobs"]
    own.serve(*options)
    with Client(own.endpoint, journal=journal, namespace="jobs") as client:
        for name in "fine", "killed":
            client.run(name, [b"2"], "letters.odd")
        client.run(odd, [b"1", b"2", b"3"], "letters.odd", max_failures=None)
        with pytest.raises(OSError, match="share"):
            client.run("broken", broken_source(), "letters.odd")
    with closing(sqlite3.connect(tmp_path / "data/journal.db")) as database, database:
        database.execute("UPDATE palm_jobs SET state = 'running', updated_at = updated_at - 60 WHERE name = 'killed'")
        database.execute("UPDATE palm_jobs SET failed = 1, dead_lettered = 1 WHERE name = ?", [odd])
        database.execute("UPDATE palm_failures SET ledger = 'dead_lettered' WHERE sequence = 0")
    tab = opened(gateway(own, *options).url)
    expect(problem("killed")).to_contain_text("has crashed")
    expect(problem("broken")).to_contain_text("OSError: the share is gone")
    expect(problem(odd)).to_contain_text(re.compile("2 failures left, including 1 dead letter: .*1 is odd.*3 is odd"))
    expect(tab.locator(".problem")).to_have_count(3)
    for name, output in ("killed", "stopped"), ("broken", "the share is gone"), (odd, "3 is odd"):
        assert output in run_commands(problem(name))
    expect(problem(odd)).to_contain_text("has retries to send")
    expect(problem(odd)).not_to_contain_text("dead letter")


def test_dead_letter_alert_counts_the_letters_that_are_left(
    opened: Open, own: Cluster, journal: str, tmp_path: Path
) -> None:
    store = JournalDeadLetterStore(journal, str(tmp_path), "palm")
    store.save("client", 1, [DeadLetter(number, b"x", ["letters.die"], "") for number in range(2)])
    tab = opened(gateway(own, "--journal", journal).url)
    for title in "2 dead letters", "1 dead letter":
        expect(tab.locator("#problems")).to_contain_text(title)
        assert run_commands(tab.locator("#problems")).count("letters.die") == int(title[0])
        tab.locator("#dead-letters summary").first.click()
        tab.locator("#dead-letters details[open]").get_by_role("button", name="Purge").click()
    expect(tab.locator("#problems")).not_to_contain_text("dead letter")


def test_viewer_sees_a_jobs_counts_and_its_cancellation_names_the_operator(
    opened: Open, own: Cluster, journal: str, tmp_path: Path
) -> None:
    options = ["--journal", journal, "--namespace", "cancel"]
    own.serve(*options)
    for token in "read", "operator":
        (tmp_path / token).write_text(token)
        options += [f"--{token}-token-file", str(tmp_path / token)]
    with ThreadPoolExecutor() as threads, Client(own.endpoint, journal=journal, namespace="cancel") as client:
        run = threads.submit(client.run, "slow", [b"0", *repeat(b"600", 3)], "letters.doze")
        tab = opened(gateway(own, *options).url)
        sign_in(tab, "read")
        expect(tab.locator("#jobs")).to_contain_text("1 of 4 messages ended")
        tab.get_by_role("button", name="Sign out").click()
        sign_in(tab, "operator")
        tab.locator("#jobs").get_by_role("button", name="Cancel").click()
        with pytest.raises(JobCancelled, match="an operator cancelled"):
            run.result(60)
        expect(tab.locator("#named-jobs")).to_contain_text("an operator cancelled the job")
        expect(tab.locator("#problems")).not_to_contain_text("named job")
        assert client.named_jobs.info("slow").ledger.in_flight == 3


def test_form_returns_and_the_page_is_emptied_whenever_a_token_fails(
    opened: Open, own: Cluster, journal: str, tmp_path: Path
) -> None:
    options = ["--journal", journal]
    for token in "call", "operator":
        (tmp_path / token).write_text(token)
        options += [f"--{token}-token-file", str(tmp_path / token)]
    with Client(journal=journal) as client:
        client.enqueue("mail.send", "hunter2", id="invoice-7")
    url = gateway(own, *options).url
    tab = opened(url)
    tab.goto(f"{url}/#task/invoice-7")

    def expect_form(reason: str) -> None:
        expect(tab.locator("#live")).to_contain_text(reason)
        expect(tab.locator("#login")).to_be_visible()
        expect(tab.locator("#sign-out")).to_be_hidden()
        assert not re.search("hunter2|invoice-7", tab.content()) and tab.input_value("#token") == ""
        assert not tab.evaluate("sessionStorage.getItem('palm-token')")

    for token, reason in ("“operator”", "curly"), ("é", "ASCII"), ("x" * 100_000, "wrong"), ("call", "does not allow"):
        sign_in(tab, token)
        expect_form(reason)
    tab.evaluate("sessionStorage.setItem('palm-token', '’')")
    tab.reload()
    expect_form("curly")
    endings: dict[str, Callable[[], object]] = {
        "signed out": tab.get_by_role("button", name="Sign out").click,
        "the token is wrong": lambda: (tmp_path / "operator").write_text("replaced"),
    }
    for reason, end in endings.items():
        sign_in(tab, "operator")
        expect(tab.locator("#task")).to_contain_text("hunter2")
        expect(tab.locator("#tasks")).to_contain_text("invoice-7")
        end()
        expect_form(reason)


def test_letter_without_its_stages_input_is_replayed_only_if_forced(
    browser: Browser, own: Cluster, tmp_path: Path
) -> None:
    """The test opens its own tab, because the shared one accepts every dialog."""
    store = DeadLetterStore(str(tmp_path / "letters"), "forced")
    store.save("client", 1, [DeadLetter(0, b"x", ["letters.echo", "letters.shout"], "")])
    own.serve("--namespace", "forced")
    with browser.new_page() as tab:
        tab.goto(gateway(own, "--namespace", "forced").url)
        tab.locator("#dead-letters summary").click()
        replay = tab.get_by_role("button", name="Replay")
        replay.click()  # without a listener, the question is dismissed
        expect(tab.locator("#notice")).to_contain_text(re.compile("missing.*`palm dlq replay .*--no-resume"))
        assert len(store.all()) == 1
        tab.once("dialog", lambda dialog: dialog.accept())
        replay.click()
        expect(tab.locator("#notice")).to_have_text("Delivered to letters.echo → letters.shout: X")


def test_replay_names_a_failed_parent_and_forces_only_the_risks_that_it_has_shown(
    browser: Browser, own: Cluster, journal: str, tmp_path: Path
) -> None:
    """The test opens its own tab, because the shared one accepts every dialog."""
    options, order, questions = ["--journal", journal, "--namespace", "replay"], tmp_path / "order", []

    def replay(id: str) -> None:
        tab.goto(f"{url}/#task/{id}")
        expect(tab.locator("#task h2")).to_have_text(f"Task {id}")
        tab.locator("#task").get_by_role("button", name="Replay").click()

    def refund_while_asked(dialog: Dialog) -> None:
        questions.append(dialog.message)
        client.enqueue("desk.forward", id="refund", after="order", when="failed").result(timeout=60)
        dialog.accept() if len(questions) == 1 else dialog.dismiss()

    order.mkdir()
    own.serve(*options, script=booking.__file__)
    with Client(own.endpoint, journal=journal, namespace="replay") as client, browser.new_page() as tab:
        parent = client.enqueue(["desk.book", "desk.confirm_once"], bytes(order), id="order")
        with pytest.raises(DependencyFailed):
            client.enqueue("desk.forward", id="receipt", after=parent).result(timeout=60)
        (order / "log").unlink()
        (order / "fixed").touch()
        url = gateway(own, *options).url
        replay("receipt")
        expect(tab.locator("#notice")).to_contain_text("cannot run until its parent 'order' is replayed")
        tab.on("dialog", refund_while_asked)
        replay("order")
        expect(tab.locator("#notice")).to_contain_text(re.compile("compensated by task 'refund'.*--no-safe"))
        expect(tab.locator("#task [data-key=stage]")).to_contain_text("desk.confirm_once")
        assert ["refund" in question for question in questions] == [False, True] and parent.state == "failed"
        [command] = re.findall("`palm (.*)`", tab.inner_text("#notice"))
        assert palm(*shlex.split(command)).returncode == 0
        parent.result(timeout=60)
        assert (order / "log").read_text().split() == ["confirm7"]
