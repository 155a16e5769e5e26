"""A headless Chromium for the tests of this folder."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from playwright.sync_api import Browser, Page, sync_playwright

NAMES = ("chromium-headless-shell", "chromium", "chromium-browser", "google-chrome")
"""The first of these renders the same pages without browser windows, for a third of the CPU time."""

OPTIONS = ["--no-sandbox", "--no-zygote", "--disable-gpu", "--disable-software-rasterizer", "--in-process-gpu"]
"""The sandbox does not work as root, and the pages are our own. The other options save helper processes."""


@pytest.fixture(scope="package")
def browser() -> Iterator[Browser]:
    """Launch the installed Chromium. Skips only if there is none and this is not CI.

    The fixture ends with this folder's tests, because Playwright runs an event loop on the test thread meanwhile.
    """
    program = next(filter(None, map(shutil.which, NAMES)), None)
    if program is None and os.environ.get("CI") != "true":
        pytest.skip("no Chromium is installed here; `apt-get install chromium-headless-shell`, or `bash .ci/run`")
    assert program is not None, "no Chromium is installed (apt-get install chromium-headless-shell)"
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=program, args=OPTIONS)
        yield browser
        browser.close()


@pytest.fixture(scope="module")
def tab(browser: Browser) -> Iterator[Page]:
    """A tab that accepts every dialog. It is shared, because each new one starts a renderer process."""
    tab = browser.new_page()
    tab.on("dialog", lambda dialog: dialog.accept())
    yield tab
    tab.close()


@contextmanager
def listening(tab: Page, listeners: dict[Any, Any]) -> Iterator[None]:
    """Call a function for each kind of event during the block."""
    for event, listener in listeners.items():
        tab.on(event, listener)
    yield
    for event, listener in listeners.items():
        tab.remove_listener(event, listener)
