"""The page of Django's admin in a browser, with examples/django_shop and its real worker."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from playwright.sync_api import Page, expect

from palm import Client, DependencyFailed
from tests.browser.conftest import listening
from tests.gateway.nginx import free_port
from tests.support import forked

pytest.importorskip("django")

EXAMPLE = Path(__file__).parents[2] / "examples/django_shop"
EVIL = "<img src=x onerror='window.pwned=1'>"
SITE = """
import sys, django
from django.core.management import call_command

django.setup()
call_command("migrate", verbosity=0)
call_command("createsuperuser", interactive=False, username="ann", email="", verbosity=0)
call_command("runserver", sys.argv[1], use_reloader=False)
"""


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[str]:
    """Run a copy of the example with a worker, and yield its address."""
    shutil.copytree(EXAMPLE, tmp_path, dirs_exist_ok=True, ignore=shutil.ignore_patterns("*.sqlite3*"))
    variables = {name: value for name, value in os.environ.items() if not name.startswith("PALM_")}
    variables |= {"DJANGO_SETTINGS_MODULE": "shop.settings", "DJANGO_SUPERUSER_PASSWORD": "rope"}
    options, address = {"cwd": tmp_path, "env": variables}, f"127.0.0.1:{free_port()}"
    with subprocess.Popen([sys.executable, "-uc", SITE, address], stdout=subprocess.PIPE, **options) as site:
        try:
            assert any(b"Starting" in line for line in site.stdout)
            with forked.Popen([sys.executable, "manage.py", "palm_worker"], **options) as worker:
                yield f"http://{address}"
                worker.terminate()
        finally:
            site.kill()


@pytest.mark.long
def test_operator_finds_reads_replays_and_cancels_tasks(tab: Page, shop: str, tmp_path: Path) -> None:
    problems, rows = [], tab.locator("#result_list tbody tr")
    listeners = {
        "pageerror": lambda error: problems.append(error),
        "response": lambda response: response.status >= 400 and problems.append(response.url),
    }
    with closing(Client(journal=tmp_path / "shop.sqlite3")) as client, listening(tab, listeners):
        order = tab.request.post(f"{shop}/orders", form={"address": f"{EVIL}.invalid", "item": "rope"}).json()
        with pytest.raises(DependencyFailed):
            client.task(order["receipt"].rpartition("/")[2]).result(timeout=120)
        client.enqueue(
            "django.run",
            {"task": "shop.tasks.clean", "args": [EVIL], "kwargs": {"w": "w" * 300}},
            id="later/1",
            delay=3600,
        )

        tab.set_viewport_size({"width": 1300, "height": 800})
        tab.goto(f"{shop}/admin/")
        tab.fill("#id_username", "ann")
        tab.fill("#id_password", "rope")
        tab.keyboard.press("Enter")
        tab.get_by_role("link", name="Tasks", exact=True).click()
        expect(rows).to_contain_text(["shop.tasks.clean", "shop.tasks.send_receipt", "shop.tasks.charge"])

        expect(rows.nth(2)).to_contain_text("shop.tasks.charge(1)")
        expect(tab.locator("#workers tbody td").nth(1)).to_have_text("django")
        expect(tab.locator("#schedules")).to_contain_text("0 3 * * * Europe/Madrid")
        table, filters = (tab.locator(part).bounding_box() for part in ("#result_list", "#changelist-filter"))
        assert table["x"] + table["width"] <= filters["x"] and filters["x"] + filters["width"] <= 1300
        rows.nth(1).locator("td").get_by_role("link").click()  # the cause of the receipt's failure
        expect(tab.locator("h1").last).to_have_text("shop.tasks.charge")
        tab.go_back()
        tab.get_by_placeholder("Id or key").fill("later/1")
        tab.keyboard.press("Enter")
        expect(rows).to_have_count(1)
        expect(rows).to_contain_text("due 20")
        tab.go_back()

        tab.get_by_label("Select later/1").check()
        tab.get_by_role("button", name="Cancel selected").click()
        expect(rows.first).to_contain_text("cancelled")
        rows.first.get_by_role("link").click()
        expect(tab.locator("#task")).to_contain_text(f'["{EVIL}"]')
        tab.go_back()

        tab.locator("#changelist-filter").get_by_role("link", name="failed").click()
        expect(rows).to_have_count(2)
        tab.locator("#changelist-filter").get_by_role("link", name="shop.tasks.charge").click()
        expect(rows).to_have_count(1)
        rows.get_by_role("link").click()
        expect(tab.locator("#task")).to_contain_text('raise ConnectionError("the bank does not answer")')
        expect(tab.locator("#task")).to_contain_text(f"{EVIL}.invalid")
        expect(tab.locator("#tries tbody tr")).to_have_count(3)

        client._tasks.table.pause()
        tab.get_by_role("button", name="Replay").click()
        expect(tab.locator(".messagelist")).to_have_text("Replayed 1 task.")
        expect(tab.locator("#task")).to_contain_text("waiting: the tasks of all servers are paused")
        assert tab.evaluate("window.pwned") is None and [url for url in problems if "favicon" not in str(url)] == []
