"""The gateway, `palm call`, Java and JavaScript send an affinity key to the instance that Python prefers."""

import json
from pathlib import Path

import httpx
import pytest

from palm import Client
from tests.gateway.conftest import gateway
from tests.languages.test_clients import callers, java, node  # noqa: F401  # fixtures
from tests.support.cluster import cluster, wait_until

KEYS = ["a", "b", "c", "d", "tenant 7", "größe"]
SERVER = """
import os
import palm

class Models(palm.RegisteredServer):
    def who(self, message) -> str:
        return str(os.getpid())
"""
FRONT = """
import {{ serve }} from {library};
serve("front", {{ ask: (key, {{ call }}) => call("models.who", "", {{ affinity: key.toString() || undefined }}) }});
"""


@pytest.fixture(scope="module")
def served(tmp_path_factory):
    script = tmp_path_factory.mktemp("affinity") / "models.py"
    script.write_text(SERVER)
    with cluster() as made:
        for running in [made.start("run", str(script)) for _ in range(3)]:
            running.wait_for("serves at")
        yield gateway(made)


@pytest.fixture(scope="module")
def owners(served):
    with Client(served.cluster.endpoint, timeout=60) as client:
        wait_until(
            lambda: len({client.call("models.who", b"") for _ in range(3)}) == 3, 60, lambda: "an instance is missing"
        )
        return {key: client.call("models.who", b"", returns=str, affinity=key) for key in KEYS}


@pytest.fixture
def url(served):
    """Return the gateway's URL once it is connected to all instances."""
    address = f"{served.url}/call/models.who"
    wait_until(
        lambda: len({httpx.post(address, timeout=60).text for _ in range(3)}) == 3, 60, lambda: "an instance is missing"
    )
    return served.url


def test_http_header(url, owners):
    with httpx.Client(base_url=url, timeout=60, headers={"Accept": "text/plain"}) as http:
        for key, owner in owners.items():
            for path in ("/call/models.who", "/stream/models.who"):
                assert http.post(path, headers={"Palm-Affinity": key.encode()}).text.strip() == owner
        for path, key in (("/job/models.who", "a"), ("/call/models.who", "")):
            response = http.post(path, headers={"Palm-Affinity": key}, content=b"x")
            assert response.status_code == 400 and "affinity" in response.text


def test_command_line(served):
    """A new client skips an instance that is slow to connect, so only a refusal proves that the key is passed on."""
    assert served.cluster.palm("call", "models.who", "", "--affinity", "a").stdout.isdigit()
    assert b"affinity is ''" in served.cluster.palm("call", "models.who", "", "--affinity", "").stderr


@pytest.mark.parametrize("mode", [["calls"], ["calls", "once"], ["stream"]], ids=" ".join)
def test_java_and_javascript_clients(callers, url, owners, mode):  # noqa: F811  # the imported fixture
    for key, owner in owners.items():
        assert callers.run(url, mode[0], "models.who", *mode[1:], f"affinity={key}", lines=["x"]) == [f"0 {owner}"]


def test_a_javascript_function(served, owners, node, tmp_path):  # noqa: F811  # the imported fixture
    script = tmp_path / "front.mjs"
    script.write_text(FRONT.format(library=json.dumps(str(Path(__file__).parents[2] / "javascript/server.js"))))
    served.cluster.start("run", str(script)).wait_for("serves at")
    with Client(served.cluster.endpoint, timeout=60) as client:
        wait_until(lambda: len({client.call("front.ask", b"") for _ in range(3)}) == 3, 60, lambda: "not connected")
        assert {key: client.call("front.ask", key, returns=str) for key in KEYS} == owners
