"""A headless Chromium for the tests of this folder."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from playwright.sync_api import Browser, Page, sync_playwright

from tests.support.tools import require

Open = Callable[..., Page]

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


@pytest.fixture
def opened(tab: Page) -> Iterator[Open]:
    """Opens the page. The test fails if its script raised, or if it sent a request anywhere but to its gateway."""
    wrong: list[str] = []
    allowed = ["data:"]
    listeners: dict[Any, Any] = {
        "pageerror": lambda error: wrong.append(str(error)),
        "request": lambda asked: None if asked.url.startswith(tuple(allowed)) else wrong.append(asked.url),
    }

    def open_(url: str, width: int = 1280, scheme: Any = "light") -> Page:
        allowed.append(url)
        tab.set_viewport_size({"width": width, "height": 720})
        tab.emulate_media(color_scheme=scheme)
        tab.goto(url)
        return tab

    with listening(tab, listeners):
        yield open_
        tab.goto("about:blank")  # or the page would keep updating itself
    assert wrong == []


@contextmanager
def listening(tab: Page, listeners: dict[Any, Any]) -> Iterator[None]:
    """Call a function for each kind of event during the block."""
    for event, listener in listeners.items():
        tab.on(event, listener)
    yield
    for event, listener in listeners.items():
        tab.remove_listener(event, listener)
