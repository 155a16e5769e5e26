"""A headless Chromium for the tests of this folder."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from playwright.sync_api import Browser, Page, sync_playwright

from tests.support.tools import require

OPTIONS = ["--no-sandbox", "--no-zygote", "--disable-gpu", "--disable-software-rasterizer", "--in-process-gpu"]
"""The sandbox does not work as root, and the pages are our own. The other options save helper processes."""


@pytest.fixture(scope="package")
def browser() -> Iterator[Browser]:
    """Launch the installed Chromium.

    The fixture ends with this folder's tests, because Playwright runs an event loop on the test thread meanwhile.
    """
    program = require("chromium")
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
