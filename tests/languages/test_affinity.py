"""The gateway, `palm call`, Java and JavaScript send an affinity key to the instance that Python prefers."""

import json
import subprocess
import sys
from pathlib import Path

import grpc
import httpx
import pytest

from palm import Client
from tests.gateway.conftest import gateway
from tests.gateway.test_grpc import Stub, address, message
from tests.languages.conftest import JAVA_COMMAND, compile_programs
from tests.languages.test_clients import callers, java, node  # noqa: F401  # fixtures
from tests.support.cluster import cluster, wait_until

KEYS = ["a", "b", "c", "d", "tenant 7", "größe"]
SERVER = """
import os
import palm

class Models(palm.RegisteredServer):
    def who(self, message) -> str:
        return str(os.getpid())

    def counted(self, message):
        return message
"""
FRONT = """
import {{ serve }} from {library};
serve("front", {{ ask: (key, {{ call }}) => call("models.who", "", {{ affinity: key.toString() || undefined }}) }});
"""
JAVA_FRONT = """
import io.palm.*;

public class JavaFront {
    @PalmFunction
    public String ask(String key) {
        String affinity = key.isEmpty() ? null : key;
        return Palm.call("models.who", "", String.class, java.time.Duration.ZERO, java.util.Map.of(), affinity);
    }

    public static void main(String[] arguments) {
        Palm.serve(JavaFront::new);
    }
}
"""
PATIENT_PALM = """
import sys
from palm.cli.main import main
from palm.core.peers import link

link.CONNECT_WAIT_NS = 60 * 10**9
sys.exit(main())
"""
"""The `palm` command, except that it does not skip an instance that a loaded machine makes slow to connect."""


@pytest.fixture(scope="module")
def served(tmp_path_factory):
    script = tmp_path_factory.mktemp("affinity") / "models.py"
    script.write_text(SERVER)
    with cluster() as made:
        for running in [made.start("run", str(script)) for _ in range(3)]:
            running.wait_for("serves at")
        yield gateway(made, "--grpc-port", "0")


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
    who = f"{served.url}/call/models.who"
    wait_until(
        lambda: len({httpx.post(who, timeout=60).text for _ in range(3)}) == 3, 60, lambda: "an instance is missing"
    )
    return served.url


def test_http_header(url, owners):
    with httpx.Client(base_url=url, timeout=60, headers={"Accept": "text/plain"}) as http:
        for key, owner in owners.items():
            for path in ("/call/models.who", "/stream/models.who"):
                assert http.post(path, headers={"Palm-Affinity": key.encode()}).text.strip() == owner
        for path, key in (("/job/models.who", "a"), ("/enqueue/models.who", "a"), ("/call/models.who", "")):
            response = http.post(path, headers={"Palm-Affinity": key}, content=b"x")
            assert response.status_code == 400 and "affinity" in response.text


def test_grpc_field_and_metadata(served, url, owners):
    plain, keyed = message(b"", "models.who"), message(b"", "models.who", affinity="a")
    with grpc.insecure_channel(address(served)) as channel:
        stub = Stub(channel)
        for key, owner in owners.items():
            assert stub.call(message(b"", "models.who", affinity=key)).result.decode() == owner
            if key.isascii():  # gRPC allows nothing else in metadata
                assert stub.call(plain, metadata=[("palm-affinity", key)]).result.decode() == owner
        for first, metadata in ((keyed, []), (plain, [("palm-affinity", "a")])):
            with pytest.raises(grpc.RpcError, match="a job cannot have affinity"):
                list(stub.job(iter([first]), metadata=metadata))


@pytest.mark.parametrize("keys", [KEYS[-3:], pytest.param(KEYS[:-3], marks=pytest.mark.long)], ids=",".join)
def test_command_line(served, owners, keys):
    command = [sys.executable, "-c", PATIENT_PALM, "call", "models.who", "", "--etcd", served.cluster.endpoint]
    for key in keys:
        assert subprocess.check_output([*command, "--affinity", key], text=True, timeout=120) == owners[key]


@pytest.mark.long
def test_java_and_javascript_jobs_are_refused(callers, url):  # noqa: F811  # the imported fixture
    [error] = callers.run(url, "job", "models.who", "affinity=a", lines=[])
    assert "BadRequest: a job cannot have affinity" in error


@pytest.mark.sample("node-calls")
@pytest.mark.parametrize("mode", [["calls"], ["calls", "once"], ["stream"]], ids=" ".join)
def test_java_and_javascript_clients(callers, url, owners, mode):  # noqa: F811  # the imported fixture
    for key, owner in owners.items():
        assert callers.run(url, mode[0], "models.who", *mode[1:], f"affinity={key}", lines=["x"]) == [f"0 {owner}"]


@pytest.mark.long
def test_a_javascript_function(served, owners, node, tmp_path):  # noqa: F811  # the imported fixture
    script = tmp_path / "front.mjs"
    script.write_text(FRONT.format(library=json.dumps(str(Path(__file__).parents[2] / "javascript/server.js"))))
    served.cluster.start("run", str(script)).wait_for("serves at")
    with Client(served.cluster.endpoint, timeout=60) as client:
        wait_until(lambda: len({client.call("front.ask", b"") for _ in range(3)}) == 3, 60, lambda: "not connected")
        assert {key: client.call("front.ask", key, returns=str) for key in KEYS} == owners


@pytest.mark.long
def test_a_java_function(served, owners, classes, tmp_path):
    source = tmp_path / "JavaFront.java"
    source.write_text(JAVA_FRONT)
    command = " ".join([*JAVA_COMMAND, "-cp", compile_programs(classes, tmp_path, source), "JavaFront"])
    served.cluster.start("run", f"exec: {command}").wait_for("serves at")
    with Client(served.cluster.endpoint, timeout=60) as client:
        wait_until(lambda: len({client.call("javafront.ask", b"") for _ in range(3)}) == 3, 60, lambda: "not connected")
        assert {key: client.call("javafront.ask", key, returns=str) for key in KEYS} == owners


@pytest.mark.long
def test_metrics_show_the_share_of_first_choices(served, url):
    def counts():
        lines = httpx.get(f"{url}/metrics", timeout=60).text.splitlines()
        return [line.split()[-1] for line in lines if line.startswith("palm_affinity") and "models.counted" in line]

    for key in [*KEYS, None]:
        httpx.post(f"{url}/call/models.counted", headers={"Palm-Affinity": key.encode()} if key else {}, timeout=60)
    wait_until(lambda: counts() == [str(len(KEYS))] * 2, 60, lambda: str(counts()))
