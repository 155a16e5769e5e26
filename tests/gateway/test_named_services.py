"""With `--grpc-service`, the gateway behaves like a gRPC server for exactly the services that are named."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import grpc
import pytest
from grpc import StatusCode

from palm.wire import gateway_pb2 as pb
from tests.gateway.conftest import Served, gateway
from tests.gateway.test_grpc import address, message
from tests.gateway.test_stubs import Generated, failure, retrying_channel, shop  # noqa: F401  # `shop` is a fixture
from tests.support.cluster import START_S, cluster, palm, wait_until

NAMES = ["shop.v1.AdService", "grpc.testing.Ads", "NoPackage"]
OPTIONS = ["--grpc-port=0", *(f"--grpc-service={name}=ads" for name in NAMES)]


@pytest.fixture(scope="module")
def script(shop: Generated) -> str:  # noqa: F811  # the fixture
    return str(shop.folder / "ad_service.py")


@pytest.fixture(scope="module")
def ads_at(shop: Generated) -> Any:  # noqa: F811  # the fixture
    return shop.stubs.AdServiceStub


@pytest.fixture(scope="module")
def request_of(shop: Generated) -> Any:  # noqa: F811  # the fixture
    return shop.messages.Request


@pytest.fixture(scope="module")
def served(script: str) -> Iterator[Served]:
    with cluster() as made:
        made.serve("--name", "ads", script=script)
        yield gateway(made, *OPTIONS)


@pytest.fixture(scope="module")
def channel(served: Served) -> Iterator[grpc.Channel]:
    with grpc.insecure_channel(address(served)) as opened:
        yield opened


@pytest.mark.parametrize("service", NAMES)
def test_named_service_reaches_its_server(channel: grpc.Channel, request_of: Any, service: str) -> None:
    request = request_of(text="boat").SerializeToString()
    assert channel.unary_unary(f"/{service}/GetAds")(request) == request


@pytest.mark.parametrize(
    "path",
    [
        "/shop.v2.AdService/GetAds",
        "/AdService/GetAds",
        "/shop.v1.Ads/GetAds",
        "/shop.v1.AdService/_stats",
        "/AWS.ALB/healthcheck",
        "/grpc.health.v1.Health/List",
    ],
)
def test_anything_else_is_unimplemented_without_reaching_the_cluster(channel: grpc.Channel, path: str) -> None:
    error = failure(channel.unary_unary(path), b"")
    assert error.code() == StatusCode.UNIMPLEMENTED and "palm-error-bin" not in dict(error.trailing_metadata())


def test_own_service_is_unchanged(channel: grpc.Channel, request_of: Any) -> None:
    request = request_of(text='{"grpc_code": "ALREADY_EXISTS"}').SerializeToString()
    call = channel.unary_unary("/palm.gateway.v1.Gateway/Call", pb.Message.SerializeToString)
    assert failure(call, message(request, "ads.refuse")).code() == StatusCode.ABORTED


def test_application_error_chooses_any_code_but_ok(channel: grpc.Channel, ads_at: Any, request_of: Any) -> None:
    """Details that are too large for the trailer still count."""
    for code in set(StatusCode) - {StatusCode.OK}:
        error = failure(ads_at(channel).Refuse, request_of(text=json.dumps({"grpc_code": code.name, "a": "x" * 5000})))
        assert (error.code(), error.details()) == (code, "as asked")


def test_invalid_code_is_ignored_with_one_warning(
    served: Served, channel: grpc.Channel, ads_at: Any, request_of: Any
) -> None:
    invalid = [{"grpc_code": value} for value in ("OK", "OK", 6, ["ABORTED"], "name")]
    for details in None, "grpc_code", ["grpc_code"], {"grpc_code": None}, *invalid:
        assert failure(ads_at(channel).Refuse, request_of(text=json.dumps(details))).code() == StatusCode.ABORTED
    served.gateway.wait_for("ignored the grpc_code 'name'")
    assert served.gateway.output.count("ignored the grpc_code") == 4


@pytest.mark.parametrize("victim", ["server", "gateway"])
def test_only_a_live_stream_with_a_result_ends_as_unavailable(
    script: str, ads_at: Any, request_of: Any, victim: str
) -> None:
    """The channel's retry policy covers that code, and would repeat a call that has had no result."""
    with cluster() as made:
        server = made.serve("--name", "ads", script=script)
        served = gateway(made, *OPTIONS, "--drain", "0.2")
        with retrying_channel(address(served), "UNAVAILABLE") as channel:
            ads = ads_at(channel)
            begun, silent = ads.Watch(request_of(count=1)), ads.Watch(request_of(text="silent"))
            once = ads.WaitOnce.future(request_of(text="once"))
            assert next(begun).text == "0"
            for event in "silent started", "once began":
                request = request_of(text=event)
                wait_until(lambda request=request: ads.Count(request).text == "1", START_S, lambda: "no start")
            if victim == "server":
                server.kill()
            else:
                served.gateway.interrupt()
            error = failure(next, begun)
            assert error.code() == StatusCode.UNAVAILABLE
            assert pb.Error.FromString(dict(error.trailing_metadata())["palm-error-bin"]).name == "FateUnknown"
            assert failure(next, silent).code() == StatusCode.INTERNAL
            assert once.code() == (StatusCode.INTERNAL if victim == "server" else StatusCode.UNKNOWN)


def test_without_the_option_only_a_warning_is_new(served: Served, request_of: Any) -> None:
    plain = gateway(served.cluster, "--grpc-port", "0")
    with grpc.insecure_channel(address(plain)) as channel:
        for version in 1, 1, 2, 3, 2:
            assert channel.unary_unary(f"/shop.v{version}.Ads/GetAds")(b"") == b""
        request = request_of(text='{"grpc_code": "ALREADY_EXISTS"}').SerializeToString()
        assert failure(channel.unary_unary("/shop.v1.Ads/Refuse"), request).code() == StatusCode.ABORTED
    plain.gateway.interrupt()
    assert plain.gateway.wait() == 0
    [warning] = [line for line in plain.gateway.output.splitlines() if "--grpc-service" in line]
    assert "'shop.v1.Ads' and 'shop.v2.Ads' both reach the server 'ads'" in warning


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ("--grpc-service a.B=b", "requires --grpc-port"),
        ("--grpc-port 0 --grpc-service a.B", "is not SERVICE=SERVER"),
        ("--grpc-port 0 --grpc-service /a.B/Get=b", "is not SERVICE=SERVER"),
        ("--grpc-port 0 --grpc-service a.B=b.get", "is not SERVICE=SERVER"),
        ("--grpc-port 0 --grpc-service a.B=b --grpc-service a.B=c", "two servers for a.B"),
        ("--grpc-port 0 --grpc-service palm.gateway.v1.Gateway=b", "serves itself"),
    ],
)
def test_invalid_option_is_one_line(options: str, text: str) -> None:
    completed = palm("gateway", "--port", "0", "--etcd", "127.0.0.1:1", *options.split())
    assert (completed.returncode, completed.stderr.count(b"\n")) == (2, 1) and text in completed.stderr.decode()
