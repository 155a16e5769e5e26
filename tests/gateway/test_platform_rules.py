"""The gateway follows the rules of retrying clients, mounted secrets, proxies and Kubernetes."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import ssl
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urljoin, urlsplit

import grpc
import pytest
from aiohttp import ClientSession

from tests.gateway.conftest import BEARER, Served, gateway, gateway_with_token
from tests.gateway.test_drain import terminate
from tests.gateway.test_grpc import address, message, stub
from tests.support.aio import in_loop
from tests.support.cluster import cluster, wait_until
from tests.support.etcd import free_ports, make_certificates
from tests.test_deploy import workloads

TILL = """
import asyncio, palm

class Till(palm.RegisteredServer):
    @palm.function(rate="1/h", at_most_once=True)
    def reserve(self, order):
        return order

    async def browse(self, order):
        return await self.acall("till.reserve", order, timeout=5)

    @palm.function(at_most_once=True)
    async def buy(self, order):
        return await self.acall("till.reserve", order, timeout=5)

    @palm.function(at_most_once=True)
    async def hang(self, path):
        open(path, "w").close()
        await asyncio.sleep(600)

    @palm.function(at_most_once=True)
    async def charge(self, order):
        return order

    async def look(self, order):
        return order

    async def pay(self, order):
        return await self.acall("till.charge", order)

    async def each(self, routes):
        for route in routes.decode().split():
            await self.acall("till." + route, b"x", timeout=5)

    def each_blocking(self, routes):
        for route in routes.decode().split():
            self.call("till." + route, b"x", timeout=5)

    @palm.function(batch=2)
    def each_in_batch(self, batch):
        self.each_blocking(batch[0])

    @palm.function(process=True)
    def each_in_child(self, routes):
        self.each_blocking(routes)

    async def relay(self, routes):
        await self.acall("till.relayed", routes)

    async def relayed(self, routes):
        await self.each(routes)

    async def pay_and_browse(self, order):
        await self.acall("till.pay", order)
        await self.acall("till.reserve", order, timeout=5)
"""


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Served]:
    script = tmp_path_factory.mktemp("till") / "till.py"
    script.write_text(TILL)
    with cluster() as made:
        made.serve(script=str(script))
        assert made.palm("call", "till.reserve", "the only call of this hour").returncode == 0
        yield gateway(made, "--grpc-port", "0")


@pytest.mark.parametrize(("function", "status", "code"), [("buy", 500, "UNKNOWN"), ("browse", 503, "UNAVAILABLE")])
@in_loop
async def test_only_repeatable_functions_invite_a_retry(served: Served, function: str, status: int, code: str) -> None:
    """Each function runs, and then fails because its nested call is rejected as overloaded."""
    async with ClientSession(served.url, headers={"Accept": "text/plain"}) as http, stub(served) as rpc:
        for route in ("call", "job", "stream"):
            async with http.post(f"/{route}/till.{function}", data=b"x") as response:
                problem = await response.json(content_type=None)
                assert (response.status, problem["status"], problem["cause"]) == (status, status, "Overloaded")
                assert ("Retry-After" in response.headers) == ("retry_after" in problem) == (status == 503)
        async with http.post(f"/job/till.{function}", data=b"x", headers={"Accept": "*/*"}) as response:
            assert json.loads(await response.read())["error"]["status"] == status
        assert await rpc.call(message(b"x", f"till.{function}")).code() == grpc.StatusCode[code]
        assert await rpc.call(message(b"x", f"till.{function}", at_most_once=True)).code() == grpc.StatusCode.UNKNOWN


def status_of_call(served: Served, route: str, body: str = "x") -> int:
    with pytest.raises(urllib.error.HTTPError) as raised:
        urllib.request.urlopen(f"{served.url}/call/{route}", body.encode(), timeout=60)
    with raised.value as response:
        assert json.load(response).get("cause", "Overloaded") == "Overloaded"
        return response.code


@pytest.mark.parametrize("function", ["each_blocking", "each_in_batch", "each_in_child", "each"])
def test_nested_call_that_ran_an_at_most_once_function_invites_no_retry(served: Served, function: str) -> None:
    """`reserve` is always rejected before it runs. `buy` runs, and then fails because it calls `reserve`."""
    expected = {"look reserve": 503, "look charge look reserve": 500, "buy": 500}
    assert {calls: status_of_call(served, f"till.{function}", calls) for calls in expected} == expected


def test_at_most_once_call_is_reported_through_every_failing_caller(served: Served) -> None:
    assert status_of_call(served, "till.relay", "charge reserve") == 500


@pytest.mark.parametrize("route", ["till.pay_and_browse", "till.pay,till.browse"])
def test_gateway_learns_of_at_most_once_calls_in_functions_that_succeed(served: Served, route: str) -> None:
    def is_known() -> bool:
        urllib.request.urlopen(f"{served.url}/metrics", timeout=60).close()
        return status_of_call(served, route) == 500

    wait_until(is_known, 60, lambda: served.gateway.output)
    assert status_of_call(served, "till.look,till.browse") == 503


@in_loop
async def test_message_that_was_rejected_before_it_ran_may_be_retried(served: Served) -> None:
    async with ClientSession(served.url) as http, http.post("/call/till.reserve", data=b"x") as response:
        problem = await response.json(content_type=None)
        assert (response.status, problem["definite"]) == (503, True), problem


@in_loop
async def test_shutdown_invites_no_retry_of_a_running_at_most_once_function(served: Served, tmp_path: Path) -> None:
    draining = gateway(served.cluster, "--drain", "0.5", "--grpc-port", "0")
    paths = [bytes(tmp_path / str(number)) for number in range(5)]
    async with ClientSession(draining.url) as http, stub(draining) as rpc:
        posts = [
            asyncio.ensure_future(http.post(f"/{route}/till.hang", data=path))
            for route, path in zip(("call", "job", "stream"), paths, strict=False)
        ]
        calls = [rpc.call(message(paths[3], "till.hang")), rpc.job([message(paths[4], "till.hang")])]
        await asyncio.to_thread(wait_until, lambda: all(map(os.path.exists, paths)), 30, str)
        terminate(draining)
        assert [(await post).status for post in posts] == [500] * 3
        assert [await call.code() for call in calls] == [grpc.StatusCode.UNKNOWN] * 2


def test_replaced_token_and_certificate_are_followed_and_broken_ones_are_not(served: Served, tmp_path: Path) -> None:
    (tmp_path / "new").mkdir()
    old, new, token = make_certificates(tmp_path), make_certificates(tmp_path / "new"), tmp_path / "token"
    token.write_text("old")
    options = "--token-file", str(token), "--tls-cert", old.cert, "--tls-key", old.key, "--grpc-port", "0"
    secured = gateway(served.cluster, *options)

    def status(token: str, ca: str) -> int | None:
        request = urllib.request.Request(f"{secured.url}/hour", headers={"Authorization": f"Bearer {token}"})
        try:
            with urllib.request.urlopen(request, timeout=30, context=ssl.create_default_context(cafile=ca)):
                return 200
        except urllib.error.HTTPError as error:
            error.close()
            return error.code
        except urllib.error.URLError:
            return None

    token.write_text("")
    shutil.copy(new.cert, old.cert)
    secured.gateway.wait_for("the previous one stays in use", times=2)
    assert (status("old", old.ca), status("", old.ca)) == (200, 401)
    token.write_text("new")
    shutil.copy(new.key, old.key)
    wait_until(lambda: status("new", new.ca) == 200, 30, lambda: secured.gateway.output, every_s=0.2)
    assert (status("old", new.ca), status("new", old.ca)) == (401, None)
    with grpc.secure_channel(address(secured), grpc.ssl_channel_credentials(Path(new.ca).read_bytes())) as channel:
        grpc.channel_ready_future(channel).result(30)


def test_openapi_document_leads_to_the_prefix_of_its_proxy(served: Served, tmp_path: Path) -> None:
    url = gateway_with_token(served.cluster, tmp_path).url
    for prefix, header in ("", ""), ("/palm", "/palm/"), ("/palm", ""), ("/palm", "//evil"):
        request = urllib.request.Request(f"{url}/openapi.json", headers=BEARER | {"X-Forwarded-Prefix": header})
        with urllib.request.urlopen(request, timeout=30) as response:
            [server] = json.load(response)["servers"]
        assert urljoin(f"https://shop{prefix}/openapi.json", server["url"]).rstrip("/") == f"https://shop{prefix}"


def pod_gateway(made, tmp_path: Path) -> Served:
    """Start a gateway with the arguments in deploy/kubernetes.yaml, and the token "secret"."""
    (tmp_path / "token").write_text("secret")
    [container], [port] = workloads()["gateway"]["template"]["spec"]["containers"], free_ports(1)
    arguments = [str(tmp_path / "token") if word.startswith("/run/") else word for word in container["args"]]
    running = made.start(*arguments, "--port", str(port))
    running.wait_for("serves at")
    return Served(made, running, f"http://127.0.0.1:{port}")


@pytest.mark.skipif(not os.path.exists("/proc/net/if_inet6"), reason="this kernel has no IPv6")
def test_pod_answers_its_probes_over_ipv4_and_ipv6(served: Served, tmp_path: Path) -> None:
    port = urlsplit(pod_gateway(served.cluster, tmp_path).url).port
    for host in ("127.0.0.1", "[::1]"):
        with urllib.request.urlopen(f"http://{host}:{port}/healthz", timeout=30) as response:
            assert response.read() == b"ok\n"
