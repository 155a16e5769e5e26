"""gRPC's own health client probes a gateway that has `--grpc-service`, and sends no token."""

from __future__ import annotations

import asyncio
import json
import signal
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import grpc
import pytest
from grpc import StatusCode
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse
from grpc_health.v1.health_pb2_grpc import HealthStub

from palm.gateway import grpc_health
from palm.gateway.grpc_health import MAX_WATCHES, RECEIVE_SLOTS
from palm.gateway.instance_health import HealthReports
from palm.wire.monitoring import InstanceReport
from tests.gateway.conftest import Served, gateway
from tests.gateway.test_grpc import address
from tests.gateway.test_stubs import failure
from tests.support.aio import in_loop
from tests.support.cluster import START_S, cluster

OPTIONS = "--grpc-port=0", "--grpc-service=a.Letters=letters", "--grpc-service=a.Later=later"
CHECK = "/grpc.health.v1.Health/Check"
SLOW = """
import time
import palm

class Slow(palm.RegisteredServer):
    def wait(self, payload):
        print("has begun", flush=True)
        time.sleep(1000)
"""

CHECKED = """
import os, palm

class Later(palm.RegisteredServer):
    def echo(self, payload):
        return payload

    @palm.health_check(interval=0.1)
    def database(self):
        return not os.path.exists(f"{__file__}.{os.getpid()}.down")
"""


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Served]:
    token = tmp_path_factory.mktemp("health") / "token"
    token.write_text("secret")
    with cluster() as made:
        made.serve()
        started = gateway(made, *OPTIONS, f"--token-file={token}")
        with grpc.insecure_channel(address(started)) as channel:
            assert "SERVING" in watch(channel, "a.Letters")
        yield started


@pytest.fixture
def channel(served: Served) -> Iterator[grpc.Channel]:
    with grpc.insecure_channel(address(served)) as opened:
        yield opened


def check(channel: grpc.Channel, service: str) -> str:
    response = HealthStub(channel).Check(HealthCheckRequest(service=service), timeout=START_S)
    return HealthCheckResponse.ServingStatus.Name(response.status)


def watch(channel: grpc.Channel, service: str) -> Iterator[str]:
    for response in HealthStub(channel).Watch(HealthCheckRequest(service=service), timeout=120):
        yield HealthCheckResponse.ServingStatus.Name(response.status)


def test_check_gives_the_status_of_each_named_service_and_of_the_gateway(channel: grpc.Channel) -> None:
    names = "", "palm.gateway.v1.Gateway", "a.Letters", "a.Later"
    assert [check(channel, name) for name in names] == ["SERVING", "SERVING", "SERVING", "NOT_SERVING"]
    assert failure(channel.unary_unary("/a.Letters/Shout"), b"").code() == StatusCode.UNAUTHENTICATED


@pytest.mark.parametrize("name", ["letters", "b.Letters"])
def test_other_names_are_unknown_even_if_such_a_server_runs(channel: grpc.Channel, name: str) -> None:
    error = failure(check, channel, name)
    assert (error.code(), error.details(), error.trailing_metadata()) == (StatusCode.NOT_FOUND, "unknown service", ())
    assert next(watch(channel, name)) == "SERVICE_UNKNOWN"


@pytest.mark.parametrize("data", [b"\xff", b"\x0a\x01\xff"])
def test_other_bytes_are_an_invalid_argument(channel: grpc.Channel, data: bytes) -> None:
    assert failure(channel.unary_unary(CHECK), data).code() == StatusCode.INVALID_ARGUMENT


def test_watch_follows_the_instances(served: Served, channel: grpc.Channel) -> None:
    statuses = watch(channel, "a.Later")
    assert next(statuses) == "NOT_SERVING"
    server = served.cluster.serve("--name", "later")
    assert next(statuses) == "SERVING"
    server.interrupt()
    assert next(statuses) == "NOT_SERVING"


def test_service_needs_one_healthy_instance(served: Served, channel: grpc.Channel, tmp_path: Path) -> None:
    script = tmp_path / "later.py"
    script.write_text(CHECKED)
    servers = [served.cluster.serve(script=str(script)) for _ in range(2)]
    outages = [Path(f"{script}.{server.pid}.down") for server in servers]
    statuses = watch(channel, "a.Later")
    assert "SERVING" in statuses
    for outage in outages:
        outage.touch()
    assert next(statuses) == "NOT_SERVING"
    assert {check(channel, name) for name in ("", "palm.gateway.v1.Gateway", "a.Letters")} == {"SERVING"}
    outages[0].unlink()
    assert next(statuses) == "SERVING"
    for server in servers:
        server.interrupt()
    assert next(statuses) == "NOT_SERVING"


@pytest.mark.parametrize(
    ("report", "is_healthy"),
    [
        (None, True),
        (InstanceReport(1, task_problem="no journal"), True),
        (InstanceReport(1, unhealthy="a call hangs", unavailable=["pay"]), True),
        (InstanceReport(1, unhealthy="a check fails", unavailable=["pay", "refund"]), False),
        (InstanceReport(1, unhealthy="no function is named"), False),
    ],
)
def test_instance_counts_unless_it_reports_that_no_function_can_run(report, is_healthy: bool) -> None:
    health = HealthReports(None, ["shop"], 1, {} if report is None else {"peer": report})
    assert health.is_healthy(SimpleNamespace(peer="peer", functions=("pay", "refund"))) == is_healthy


@pytest.mark.parametrize("does_report", [True, False])
@in_loop
async def test_first_probe_waits_briefly_for_the_reports(does_report: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """The engine is a stand-in, because a real report can take longer than that on a busy machine."""
    monkeypatch.setattr(grpc_health, "FIRST_STATUS_S", 1_000)
    instances, reports, engine = [SimpleNamespace(peer="peer", draining=False)], {}, mock.MagicMock()
    engine.host.now.return_value = 0
    engine.directory.instances_of.return_value = instances
    engine.inbox.open_query().__enter__.return_value = 1, reports
    client = SimpleNamespace(connect=mock.AsyncMock(return_value=engine), known_instances=lambda server: instances)
    health = grpc_health.Health(client, {"a.Shop": "shop"})
    monkeypatch.setattr(health, "_receive_known_service", mock.AsyncMock(return_value="a.Shop"))
    health.start()
    probe = asyncio.create_task(health._check(None, None))
    await asyncio.wait([probe], timeout=0.01)
    if does_report:
        reports["peer"] = InstanceReport(1, unhealthy="a check fails")
    else:
        engine.host.now.return_value = grpc_health.FIRST_REPORTS_NS
    response = HealthCheckResponse.FromString(await asyncio.wait_for(probe, START_S))
    health.stop()
    assert response.status == (response.NOT_SERVING if does_report else response.SERVING)


def test_service_whose_only_instance_is_draining_is_not_serving(
    served: Served, channel: grpc.Channel, tmp_path: Path
) -> None:
    """The instance is still registered, because its call outlasts the watch."""
    (script := tmp_path / "slow.py").write_text(SLOW)
    server = served.cluster.serve("--name", "later", "--drain", "1000", script=str(script))
    statuses = watch(channel, "a.Later")
    assert "SERVING" in statuses
    caller = served.cluster.start("call", "later.wait", "x")
    server.wait_for("has begun")
    server.process.send_signal(signal.SIGTERM)
    assert next(statuses) == "NOT_SERVING"
    assert (server.process.poll(), caller.process.poll()) == (None, None)
    caller.kill()
    server.kill()


def test_gateway_serves_from_the_registry_s_first_answer_until_it_stops() -> None:
    """An outage changes nothing, and an open watch does not keep the gateway for its whole drain."""
    with cluster() as made:
        made.registry.process.send_signal(signal.SIGSTOP)
        served = gateway(made, *OPTIONS, "--drain", "1000")
        with grpc.insecure_channel(address(served)) as channel:
            statuses, unknown = watch(channel, ""), watch(channel, "other")
            assert (next(statuses), check(channel, ""), next(unknown)) == ("NOT_SERVING",) * 2 + ("SERVICE_UNKNOWN",)
            made.registry.process.send_signal(signal.SIGCONT)
            assert next(statuses) == "SERVING"
            made.registry.kill()
            assert check(channel, "") == "SERVING"
            served.gateway.interrupt()
            assert next(statuses) == "NOT_SERVING"
            assert [failure(next, ended).code() for ended in (statuses, unknown)] == [StatusCode.UNAVAILABLE] * 2
            assert served.gateway.wait() == 0


def call_while_watching(served: Served, service: str) -> StatusCode:
    config = {"loadBalancingConfig": [{"round_robin": {}}], "healthCheckConfig": {"serviceName": service}}
    with grpc.insecure_channel(address(served), [("grpc.service_config", json.dumps(config))]) as channel:
        return failure(channel.unary_unary("/a.Letters/Shout"), b"").code()


def test_channel_with_its_own_health_check_avoids_a_service_without_an_instance(served: Served) -> None:
    assert call_while_watching(served, "a.Letters") == StatusCode.UNAUTHENTICATED
    assert call_while_watching(served, "a.Later") == StatusCode.UNAVAILABLE


@in_loop
async def test_watches_are_limited_but_checks_are_not(served: Served) -> None:
    async def is_accepted(call) -> bool:
        try:
            return bool(await call.read())
        except grpc.aio.AioRpcError as error:
            assert error.code() == StatusCode.RESOURCE_EXHAUSTED
            return False

    fresh = gateway(served.cluster, *OPTIONS)
    async with grpc.aio.insecure_channel(address(fresh)) as channel:
        health, request, calls = HealthStub(channel), HealthCheckRequest(), []
        while len(calls) < MAX_WATCHES:
            calls += [health.Watch(request) for _ in range(64)]
            assert all(await asyncio.gather(*map(is_accepted, calls[-64:])))
        assert not await is_accepted(health.Watch(request))
        assert (await health.Check(request)).status == HealthCheckResponse.SERVING
        assert await asyncio.to_thread(call_while_watching, fresh, "") == StatusCode.UNAVAILABLE
        calls[0].cancel()
        async with asyncio.timeout(START_S):
            while not await is_accepted(health.Watch(request)):  # until the gateway has noticed
                await asyncio.sleep(0.01)
    fresh.gateway.kill()


@in_loop
async def test_probe_overtakes_requests_that_never_arrive(served: Served) -> None:
    async with grpc.aio.insecure_channel(address(served)) as channel:
        stalled = [channel.stream_unary(CHECK)() for _ in range(50 * RECEIVE_SLOTS)]
        assert await next(asyncio.as_completed([call.code() for call in stalled])) == StatusCode.UNAVAILABLE
        assert (await HealthStub(channel).Check(HealthCheckRequest())).status == HealthCheckResponse.SERVING
        assert sum(call.done() for call in stalled) < len(stalled) // 2
