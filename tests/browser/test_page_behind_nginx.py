"""A real browser can POST to a gateway through nginx."""

from __future__ import annotations

from pathlib import Path

from playwright.sync_api import Browser

from tests.gateway.conftest import gateway
from tests.gateway.nginx import free_port, nginx, plain_server
from tests.support.cluster import cluster

POST = "url => fetch(url, {method: 'POST', body: 'harbour'}).then(response => response.text())"


def test_page_can_post_to_its_own_origin(browser: Browser, tmp_path: Path) -> None:
    """With its default settings, nginx replaces the Host header, so that it no longer matches the page's Origin."""
    port = free_port()
    with cluster() as made:
        made.serve()
        url = gateway(made).url
        with nginx(tmp_path, plain_server(port, url)):
            with browser.new_context(bypass_csp=True) as context:
                page = context.new_page()
                page.goto(f"http://127.0.0.1:{port}/healthz")
                assert page.evaluate(POST, "/call/letters.shout") == "HARBOUR"
