"""The gateway's page in a browser, beside a real cluster."""

from __future__ import annotations

import os
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
from playwright.sync_api import Browser, Page, expect

from palm.client.dead_letters import DeadLetter, DeadLetterStore
from palm.core.message import FunctionCounts, Instance, Peer, Pong
from palm.gateway.history import Minute
from palm.gateway.live import snapshot
from palm.runtime.client.activity import Activity
from palm.runtime.client.running_jobs import RunningJob
from palm.runtime.client.survey import InstanceStatus
from palm.wire.client_record import JobRecord
from tests.gateway.conftest import Served, gateway
from tests.support.cluster import cluster

EVIL = "<img src=x onerror='window.pwned=1'>"
TOKEN = "correct-horse"

Open = Callable[..., Page]


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Served]:
    letter = DeadLetter(0, EVIL.encode() + b"\xff", ["letters.die"], f"three instances died with it {EVIL}")
    with pytest.MonkeyPatch.context() as patch, cluster() as made:
        patch.setenv("PALM_DLQ", str(tmp_path_factory.mktemp("letters")))  # without those of other tests
        DeadLetterStore(os.environ["PALM_DLQ"], "palm").keep("client", 1, [letter])
        made.serve()
        yield gateway(made)


@pytest.fixture
def opened(browser: Browser) -> Iterator[Open]:
    """Opens the page; fails at the end if its script raised, or if it asked anybody but its gateway."""
    wrong: list[str] = []
    contexts = []

    def open_(url: str, width: int = 1280, scheme: Any = "light") -> Page:
        context = browser.new_context(viewport={"width": width, "height": 900}, color_scheme=scheme)
        contexts.append(context)
        shown = context.new_page()
        shown.on("pageerror", lambda error: wrong.append(str(error)))
        shown.on("request", lambda asked: None if asked.url.startswith((url, "data:")) else wrong.append(asked.url))
        shown.goto(url)
        return shown

    yield open_
    for context in contexts:
        context.close()
    assert wrong == []


def test_it_shows_who_is_busy_in_what_as_it_happens(opened: Open, served: Served) -> None:
    """Without being loaded again."""
    shown = opened(served.url)
    expect(shown.locator("#servers")).to_contain_text("1 instance: 1 idle", timeout=20_000)
    url = f"{served.url}/call/letters.nap"
    nap = threading.Thread(target=lambda: urllib.request.urlopen(url, b"4", timeout=60).read())
    nap.start()
    expect(shown.locator("#servers")).to_contain_text("in nap for", timeout=20_000)
    nap.join()
    expect(shown.locator("#functions")).to_contain_text("letters.nap", timeout=20_000)
    expect(shown.locator("#servers")).to_contain_text("1 instance: 1 idle", timeout=20_000)


def test_the_last_hour_is_that_of_the_gateway_before_it(
    opened: Open, served: Served, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Of all functions, and of one that does nothing now; errors have a line of their own."""
    monkeypatch.setenv("PALM_DLQ", str(tmp_path))
    minute = int(time.time() // 60) - 5
    hour = {minute + number: Minute(60.0, {"letters.odd": (600, 300 * number)}) for number in range(2)}
    (tmp_path / "hour-palm.json").write_bytes(msgspec.json.encode(hour))
    shown = opened(gateway(served.cluster).url)
    expect(shown.locator("#hour")).to_contain_text("1,200 messages, 300 errors; at most 10 messages/s", timeout=20_000)
    expect(shown.locator("#functions")).to_contain_text("letters.odd")
    for lines in ("#hour", "#functions tr:has-text('letters.odd')"):
        expect(shown.locator(f"{lines} path.ended")).to_have_count(1)
        expect(shown.locator(f"{lines} path.failed")).to_have_count(1)
        assert (shown.locator(f"{lines} path.failed").get_attribute("d") or "").count("h1") == 1, (
            "one minute had errors"
        )


def test_dead_letters_are_text(opened: Open, served: Served) -> None:
    """With their evidence, and their payload once somebody opens one."""
    shown = opened(served.url)
    shown.locator("#letters summary").first.click(timeout=20_000)
    expect(shown.locator("#letters pre").first).to_have_text(f"{EVIL}\\xff")
    expect(shown.locator("#letters")).to_contain_text(f"three instances died with it {EVIL}")
    assert shown.evaluate("window.pwned") is None


def test_dead_letters_are_replayed_and_purged(opened: Open, served: Served) -> None:
    """What was delivered is gone, as is what somebody wants no more. What fails again stays."""
    store = DeadLetterStore(os.environ["PALM_DLQ"], "palm")
    routes = ("letters.shout", "letters.odd", "letters.echo")
    store.keep("client", 1, [DeadLetter(0, b"harbour", [route], "") for route in routes])
    shown = opened(served.url)
    shown.on("dialog", lambda dialog: dialog.accept())
    for route, button, said in (
        ("letters.shout", "Replay", "delivered to letters.shout: HARBOUR"),
        ("letters.odd", "Replay", "not delivered: letters.odd raised"),
        ("letters.echo", "Purge", "removed"),
    ):
        letter = shown.locator("#letters details", has_text=route)
        letter.locator("summary").click(timeout=20_000)
        letter.get_by_role("button", name=button).click()
        expect(shown.locator("#letter-said")).to_contain_text(said, timeout=20_000)
    assert [one.letter.route for one in store.headings()] == [["letters.die"], ["letters.odd"]]
    expect(shown.locator("#letters details")).to_have_count(2, timeout=20_000)


def test_the_last_error_of_a_function_names_file_and_line(opened: Open, served: Served) -> None:
    """And is text."""
    with pytest.raises(urllib.error.HTTPError):
        urllib.request.urlopen(f"{served.url}/call/letters.odd", EVIL.encode(), timeout=20)
    shown = opened(served.url)
    expect(shown.locator("#errors")).to_contain_text("letters.py, line ", timeout=20_000)
    expect(shown.locator("#errors")).to_contain_text(EVIL)
    assert shown.evaluate("window.pwned") is None


def test_it_asks_for_the_token(opened: Open, served: Served, tmp_path: Path) -> None:
    """A wrong one is said to be wrong."""
    (tmp_path / "token").write_text(TOKEN)
    shown = opened(gateway(served.cluster, "--token-file", str(tmp_path / "token")).url)
    for given, said in (("wrong", "the token is wrong"), (TOKEN, "live")):
        shown.get_by_label("token").fill(given, timeout=20_000)
        shown.get_by_role("button", name="Open").click()
        expect(shown.locator("#live")).to_have_text(said, timeout=20_000)


def standings(count: int) -> Iterator[InstanceStatus]:
    for number in range(count):
        instance = Instance(
            server=f"server{number // 200}", peer=Peer(f"{number:020x}"), address="", functions=(), host="host" * 20
        )
        pong = Pong(1, in_flight=number % 3, busy_us=2_000_000 * (number == 7), busy_in="render")
        yield InstanceStatus(instance, pong, functions=(FunctionCounts("f" * 128, 9, 1, 1, 9, 9, (0, 9)),))


@pytest.mark.parametrize("count", [1, 50, 1000])
@pytest.mark.parametrize(("width", "scheme"), [(1280, "light"), (390, "dark")])
def test_it_fits_any_number_of_instances(opened: Open, served: Served, count: int, width: int, scheme: str) -> None:
    """What needs a look comes first, all are there on demand, and no page is wider than its window."""
    shown = opened(served.url, width, scheme)
    expect(shown.locator("#live")).to_have_text("live", timeout=20_000)
    activity = Activity()
    for now_s in (0.0, 1.0):
        activity.record(standings(count), now_s)
    job = RunningJob(Peer("x"), EVIL, "host", JobRecord(1, "server0.f -> " * 99, 7, "w" * 999, 90, 3, 4))
    said = snapshot(list(standings(count)), activity) | {"jobs": [job.as_dict()] * (jobs := min(count, 200))}
    # In one go, as the next event of the real cluster may come at any time.
    seen = shown.evaluate(
        """said => {
            palmGateway.show(said);
            const button = document.querySelector("#servers button");
            const first = document.querySelector("#servers tbody tr");
            const jobs = document.querySelector("#jobs");
            const seen = {width: document.documentElement.scrollWidth, first: first.textContent, jobs: jobs.innerText,
                listed: jobs.querySelectorAll("tr").length};
            if (button) button.click();
            document.querySelector("#all-jobs").click();
            seen.all = jobs.querySelectorAll("tr").length;
            seen.rows = document.querySelector("#servers tbody").rows.length;
            return seen;
        }""",
        said,
    )
    assert seen["width"] <= width and EVIL in seen["jobs"] and "3 of 4 messages ended so far" in seen["jobs"]
    assert (seen["listed"], seen["all"]) == (min(jobs, 8), jobs)
    assert seen["rows"] == min(count, 200)
    assert ("in render for 2.0 s" in seen["first"]) == (count > 7)
