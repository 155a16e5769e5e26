"""A headless Chromium for the tests of this folder."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator

import pytest
from playwright.sync_api import Browser, sync_playwright

NAMES = ("chromium-headless-shell", "chromium", "chromium-browser", "google-chrome")
"""The first of these renders the same pages without browser windows, for a third of the CPU time."""


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    """Launch the installed Chromium. Skips only if there is none and this is not CI.

    The fixture is module-scoped, because Playwright runs an event loop on the test thread while it is active.
    """
    program = next(filter(None, map(shutil.which, NAMES)), None)
    if program is None and os.environ.get("CI") != "true":
        pytest.skip("no Chromium is installed here; `apt-get install chromium-headless-shell`, or `bash .ci/run`")
    assert program is not None, "no Chromium is installed (apt-get install chromium-headless-shell)"
    with sync_playwright() as playwright:
        # The sandbox does not work as root, and the pages are our own.
        browser = playwright.chromium.launch(executable_path=program, args=["--no-sandbox"])
        yield browser
        browser.close()
