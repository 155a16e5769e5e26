"""The JavaScript client in a page with the gateway's origin, as it would be behind a shared proxy."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Route

from tests.gateway.conftest import Served, gateway
from tests.support.cluster import cluster

CLIENT = Path(__file__).parents[2] / "javascript"


@pytest.fixture(scope="module")
def served() -> Iterator[Served]:
    with cluster() as made:
        made.serve()
        yield gateway(made)


def test_page_calls_and_streams_over_the_browser_websocket(browser: Browser, served: Served) -> None:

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
