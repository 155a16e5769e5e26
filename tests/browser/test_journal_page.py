"""The dashboard's sections for named jobs, tasks and schedules, in a browser."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from playwright.sync_api import Browser, expect

from palm import Client, HandlerFailed
from tests.gateway.conftest import gateway
from tests.support.cluster import cluster

MARKUP = "<img src=x onerror='window.pwned=1'>/#?"


def test_page_shows_the_journal_as_text_and_replays_and_cancels_tasks(browser: Browser, tmp_path: Path) -> None:
    journal = f"sqlite:///{tmp_path}/journal.db"
    with cluster() as made, Client(made.endpoint, journal=journal) as client, browser.new_context() as context:
        made.serve("--journal", journal)
        client.run(f"nightly {MARKUP}", [b"1", b"2", b"4"], "letters.odd")
        client.every("0 3 * * *", "letters.echo", name="clean up", timezone="Europe/Madrid")
        client.every("0 4 * * *", "letters.removed")
        failing, stranded = client.enqueue("letters.fail", MARKUP, id=MARKUP), client.enqueue("mail.send", id="lonely")
        with pytest.raises(HandlerFailed):
            failing.result()
        page = context.new_page()
        page.on("dialog", lambda dialog: dialog.accept())
        page.goto(gateway(made, "--journal", journal).url)
        expect(page.locator("#problems")).to_contain_text("Tasks of mail have no dispatcher", timeout=30_000)
        expect(page.locator("#named-jobs tbody td")).to_contain_text(["finished", f"nightly {MARKUP}", "3", "2", "1"])
        expect(page.locator("#tasks")).to_contain_text("0 3 * * * Europe/Madrid")
        page.locator("#tasks .tasks tr", has_text=MARKUP).first.get_by_role("button", name="Replay").click()
        expect(page.locator("#tasks")).to_contain_text("attempt 2", timeout=30_000)
        page.locator("#tasks tr", has_text="lonely").get_by_role("button", name="Cancel").click()
        expect(page.locator("#tasks tr", has_text="lonely")).to_contain_text("cancelled", timeout=30_000)
        expect(page.locator("#tasks")).to_contain_text("No running instance has the function letters.removed.")
        expect(page.locator("#tasks h3:text('Errors of tasks') + table")).to_contain_text("letters.fail, latest")
        found = page.locator("#tasks h3:text('Found tasks') + div tbody tr")
        page.get_by_label("state").select_option("failed")
        page.get_by_label("function", exact=True).fill("mail.send")
        page.get_by_role("button", name="Find tasks").click()
        expect(found).to_have_text([re.compile("cancelled.*lonely")])
        page.get_by_label("task id").fill(MARKUP)
        page.get_by_role("button", name="Find tasks").click()
        expect(found.locator("details p")).to_have_count(2)
        assert stranded.info().is_cancelled and page.evaluate("window.pwned") is None


def test_totals_agree_with_the_lists_and_the_navigation_leads_to_them(browser: Browser, tmp_path: Path) -> None:
    """A snapshot holds 50 failed tasks, and newer cancelled ones must not take their place."""
    journal = f"sqlite:///{tmp_path}/journal.db"
    with cluster() as made, Client(made.endpoint, journal=journal) as client, browser.new_context() as context:
        made.serve("--journal", journal)
        for task in client.enqueue_many("letters.fail", [f"x{number}" for number in range(93)]):
            with pytest.raises(HandlerFailed):
                task.result()
        for task in client.enqueue_many("letters.echo", ["x"] * 7, delay=3600):
            task.cancel()
        page = context.new_page()
        page.goto(gateway(made, "--journal", journal).url)
        link = page.get_by_role("navigation").get_by_role("link", name="Tasks 93 failed")
        link.click(timeout=30_000)
        expect(page.locator("#tasks h2")).to_be_in_viewport()
        expect(page.get_by_role("navigation")).not_to_contain_text("Named jobs")
        expect(page.locator("#tasks .more")).to_have_text(["Show 50 of 93", "Show 50 of 93", "Show 50 of 100"])
        page.get_by_role("button", name="Show 50 of 93").last.click()
        expect(page.locator("#tasks h3:text('Failed tasks') + div tbody .state")).to_have_text(["failed"] * 50)
        expect(page.locator("#tasks")).to_contain_text("Showing 50 of 93. To see all, run palm tasks ls --state failed")
        page.get_by_role("navigation").get_by_role("link", name="Servers").click()
        expect(page.locator("#servers h2")).to_be_in_viewport()
        expect(link).to_be_in_viewport()
