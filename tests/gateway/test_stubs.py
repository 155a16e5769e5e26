"""Stubs that protoc has generated from a user's own .proto call PALM functions through the gateway's gRPC port."""

from __future__ import annotations

import importlib
import json
import re
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

import grpc
import pytest
from grpc import StatusCode

from palm.gateway.rpc import END_OF_REQUESTS_S
from palm.wire import gateway_pb2 as pb
from tests.gateway.conftest import Served, gateway
from tests.gateway.nginx import free_port, nginx
from tests.gateway.test_grpc import address
from tests.support.cluster import START_S, cluster, wait_until
from tests.support.pages import DOCS, code_blocks

PAGE = DOCS / "from-grpc.md"
STUBS = Path(__file__).with_name("stubs")
RETRY_POLICY = {"maxAttempts": 3, "initialBackoff": "0.01s", "maxBackoff": "0.01s", "backoffMultiplier": 1}


class Generated(NamedTuple):
    folder: Path
    messages: Any
    stubs: Any


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Generated:
    folder = tmp_path_factory.mktemp("stubs")
    outputs = f"--python_out={folder}", f"--grpc_python_out={folder}"
    subprocess.run([sys.executable, "-m", "grpc_tools.protoc", f"-I{STUBS}", *outputs, "shop.proto"], check=True)
    shutil.copy(STUBS / "ad_service.py", folder)
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(folder)
        return Generated(folder, importlib.import_module("shop_pb2"), importlib.import_module("shop_pb2_grpc"))


@pytest.fixture(scope="module")
def request_of(shop: Generated) -> Any:
    return shop.messages.Request


@pytest.fixture(scope="module")
def served(shop: Generated) -> Iterator[Served]:
    with cluster() as made:
        made.serve(script=str(shop.folder / "ad_service.py"))
        yield gateway(made, "--grpc-port", "0", "--forward-header", "X-User")


@pytest.fixture(scope="module")
def channel(served: Served) -> Iterator[grpc.Channel]:
    # The client's adaptive window would hold a varying number of a paused stream's results.
    options = [("grpc.http2.bdp_probe", 0), ("grpc.max_receive_message_length", -1)]
    with grpc.insecure_channel(address(served), options) as opened:
        yield opened


@pytest.fixture(scope="module")
def ads(shop: Generated, channel: grpc.Channel) -> Any:
    return shop.stubs.AdServiceStub(channel)


@pytest.fixture(scope="module")
def count(ads: Any, request_of: Any) -> Callable[[str], int]:
    """Return a function that says how often an event has happened in the server."""
    return lambda event: int(ads.Count(request_of(text=event)).text)


def failure(method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
    with pytest.raises(grpc.RpcError) as caught:
        response = method(*arguments, **options)
        list(response if isinstance(response, Iterator) else ())
    return caught.value


def wait_for(count: Callable[[str], int], event: str, times: int = 1) -> None:
    wait_until(lambda: count(event) >= times, START_S, lambda: f"{event!r} has not happened")


def test_method_finds_its_function_under_each_spelling(ads: Any, request_of: Any) -> None:
    methods = ads.GetBanner, ads.GetAds, ads.GetLogo, ads.GetHTTPLink
    answers = [method(request_of(text="GetAds")).text for method in methods]
    assert answers == ["get_banner", "GetAds", "getLogo", "get_http_link"]


def test_empty_messages_and_none_are_messages(ads: Any, request_of: Any, shop: Generated) -> None:
    for method in ads.GetAds, ads.Forget, ads.Ignore:
        assert method(request_of()) == shop.messages.Ad()


@pytest.mark.parametrize("text", ["", "ad"])
@pytest.mark.parametrize("length", [0, 1, 300])
def test_server_stream_has_a_message_for_each_result(ads: Any, request_of: Any, text: str, length: int) -> None:
    assert [ad.text for ad in ads.List(request_of(text=text, count=length))] == [text] * length


def test_stream_ends_with_the_status_of_its_error(ads: Any, request_of: Any) -> None:
    assert failure(ads.List, request_of(count=2, status=409)).code() == StatusCode.ABORTED


def test_errors_have_the_statuses_and_the_trailer_of_the_gateways_own_service(ads: Any, request_of: Any) -> None:
    missing_record = failure(ads.Fail, request_of(text="no such ad", status=404))
    assert (missing_record.code(), missing_record.details()) == (StatusCode.NOT_FOUND, "no such ad")
    bug = failure(ads.Fail, request_of())
    error = pb.Error.FromString(dict(bug.trailing_metadata())["palm-error-bin"])
    assert (bug.code(), error.handler.kind) == (StatusCode.UNKNOWN, "RuntimeError")


def test_request_of_another_type_is_an_invalid_argument(channel: grpc.Channel) -> None:
    assert failure(channel.unary_unary("/shop.v1.AdService/GetAds"), b"\xff").code() == StatusCode.INVALID_ARGUMENT


def test_missing_function_is_unimplemented(ads: Any, request_of: Any) -> None:
    error = failure(ads.Missing, request_of())
    assert error.code() == StatusCode.UNIMPLEMENTED and "'ad_service' has no function 'Missing'" in error.details()


def test_missing_server_is_unavailable(served: Served, shop: Generated, request_of: Any) -> None:
    with grpc.insecure_channel(address(gateway(served.cluster, "--grpc-port", "0", "--wait", "0.2"))) as channel:
        error = failure(shop.stubs.AbsentStub(channel).Get, request_of(), timeout=60)
    assert error.code() == StatusCode.UNAVAILABLE and "'absent'" in error.details()


def test_missing_server_is_unavailable_within_a_short_deadline(
    served: Served, shop: Generated, request_of: Any
) -> None:
    with grpc.insecure_channel(address(gateway(served.cluster, "--grpc-port", "0", "--wait", "60"))) as channel:
        error = failure(shop.stubs.AbsentStub(channel).Get, request_of(), timeout=4)
    assert error.code() == StatusCode.UNAVAILABLE and "absent" in error.details()


@pytest.mark.parametrize(
    "path",
    [
        "/AWS.ALB/healthcheck",
        "/grpc.health.v1.Health/Check",
        "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
        "/palm.gateway.v1.Gateway/Other",
        "/shop.v1.AdService/_stats",
        "/shop.v1.AdService/GetAds,other.f",
        "/shop.v1.AdService",
    ],
)
def test_paths_that_are_not_a_users_methods_never_reach_the_cluster(channel: grpc.Channel, path: str) -> None:
    error = failure(channel.unary_unary(path), b"")
    assert error.code() == StatusCode.UNIMPLEMENTED and "palm-error-bin" not in dict(error.trailing_metadata())


@pytest.mark.parametrize("method", ["Upload", "Chat"])
@pytest.mark.parametrize("requests", [0, 2, 50])
def test_stream_of_requests_is_refused_before_the_function_runs(
    ads: Any, request_of: Any, count: Callable[[str], int], method: str, requests: int
) -> None:
    error = failure(getattr(ads, method), iter([request_of()] * requests))
    assert (error.code(), count("uploaded")) == (StatusCode.UNIMPLEMENTED, 0)


def test_requests_that_stay_open_are_refused(ads: Any, request_of: Any, count: Callable[[str], int]) -> None:
    has_failed = threading.Event()

    def requests() -> Iterator[Any]:
        yield request_of()
        has_failed.wait()

    started_s = time.monotonic()
    error = failure(ads.Chat, requests())
    has_failed.set()
    assert (error.code(), count("uploaded")) == (StatusCode.UNIMPLEMENTED, 0)
    assert time.monotonic() - started_s >= 2


def test_abandoned_stream_of_requests_does_not_run_the_function(
    ads: Any, request_of: Any, count: Callable[[str], int]
) -> None:
    """To a gRPC server, the end of a call looks like the end of its requests."""
    have_failed = threading.Event()

    def requests() -> Iterator[Any]:
        yield request_of()
        have_failed.wait()

    for _ in range(3):
        calls = [ads.Upload.future(requests(), timeout=0.5) for _ in range(40)]
        assert StatusCode.OK not in [call.code() for call in calls]
    have_failed.set()
    assert count("uploaded") == 0


def test_pause_of_the_gateway_is_not_taken_for_open_requests(served: Served, request_of: Any) -> None:
    may_end = threading.Event()

    def requests() -> Iterator[Any]:
        yield request_of(text="boat")
        may_end.wait()

    with grpc.insecure_channel(address(served)) as channel:
        method = channel.stream_unary("/shop.v1.AdService/GetAds", request_of.SerializeToString)
        calls = [method.future(requests()) for _ in range(5)]
        channel.unary_unary("/shop.v1.AdService/GetAds")(b"")  # the earlier calls have arrived too
        served.gateway.process.send_signal(signal.SIGSTOP)
        time.sleep(END_OF_REQUESTS_S)
        served.gateway.process.send_signal(signal.SIGCONT)
        channel.unary_unary("/shop.v1.AdService/GetAds")(b"")  # the gateway's overdue timers have fired
        may_end.set()
        assert {call.code() for call in calls} == {StatusCode.OK}


def test_keepalive_pings_do_not_cut_a_silent_stream(served: Served, shop: Generated, request_of: Any) -> None:
    """By default, a gRPC server closes the connection at the fourth ping."""
    options = [("grpc.keepalive_time_ms", 1000), ("grpc.http2.max_pings_without_data", 0)]
    with grpc.insecure_channel(address(served), options) as channel:
        error = failure(shop.stubs.AdServiceStub(channel).Watch, request_of(text="pinged", count=1), timeout=5)
    assert error.code() == StatusCode.DEADLINE_EXCEEDED


def test_function_sees_the_deadline_and_the_forwarded_metadata(ads: Any, request_of: Any) -> None:
    seen = json.loads(ads.Describe(request_of(), timeout=500, metadata=[("x-user", "ann"), ("x-other", "1")]).text)
    assert seen["headers"] == {"X-User": "ann"} and 400 < seen["remaining"] < 510
    assert ads.GetAds(request_of(text="patient"), timeout=2e9).text == "patient"


def test_deadline_and_cancellation_stop_the_function(ads: Any, request_of: Any, count: Callable[[str], int]) -> None:
    call = ads.Wait.future(request_of(text="cancelled"))
    wait_for(count, "cancelled began")
    call.cancel()
    wait_for(count, "cancelled ended")
    assert failure(ads.Wait, request_of(text="late"), timeout=1).code() == StatusCode.DEADLINE_EXCEEDED
    wait_for(count, "late ended", times=count("late began"))


def test_stopping_gateway_invites_a_retry_only_if_the_function_may_run_again(
    served: Served, shop: Generated, request_of: Any, count: Callable[[str], int]
) -> None:
    stopping = gateway(served.cluster, "--grpc-port", "0", "--drain", "0.2")
    with grpc.insecure_channel(address(stopping)) as channel:
        ads = shop.stubs.AdServiceStub(channel)
        calls = [method.future(request_of(text="drained")) for method in (ads.Wait, ads.WaitOnce)]
        wait_for(count, "drained began", times=2)
        stopping.gateway.interrupt()
        assert [call.code() for call in calls] == [StatusCode.UNAVAILABLE, StatusCode.UNKNOWN]


def test_request_past_the_gateways_memory_is_refused(
    served: Served, shop: Generated, request_of: Any, count: Callable[[str], int]
) -> None:
    """Of 64 MiB, large requests may hold three quarters."""
    small = gateway(served.cluster, "--grpc-port", "0", "--buffer-memory", "64")
    with grpc.insecure_channel(address(small)) as channel:
        ads, large = shop.stubs.AdServiceStub(channel), request_of(text="large", padding=bytes(25 << 20))
        held = ads.Wait.future(large)
        wait_for(count, "large began")
        error = failure(ads.Forget, large)
        assert error.code() == StatusCode.UNAVAILABLE and "--buffer-memory" in error.details()
        held.cancel()


def test_payload_limit_applies(ads: Any, request_of: Any) -> None:
    assert len(ads.GetAds(request_of(padding=bytes(5 << 20))).padding) == 5 << 20
    assert failure(ads.GetAds, request_of(padding=bytes(32 << 20))).code() == StatusCode.RESOURCE_EXHAUSTED


def test_only_a_token_that_may_call_is_accepted(
    served: Served, shop: Generated, request_of: Any, tmp_path: Path
) -> None:
    options = ["--grpc-port=0"]
    for token in "read", "call":
        (tmp_path / token).write_text(token)
        options.append(f"--{token}-token-file={tmp_path / token}")
    with grpc.insecure_channel(address(gateway(served.cluster, *options))) as channel:
        method, request = shop.stubs.AdServiceStub(channel).GetAds, request_of(text="ad")
        assert failure(method, request).code() == StatusCode.UNAUTHENTICATED
        assert failure(channel.unary_unary("/AWS.ALB/healthcheck"), b"").code() == StatusCode.UNIMPLEMENTED
        viewer = failure(method, request, metadata=[("authorization", "Bearer read")])
        assert viewer.code() == StatusCode.PERMISSION_DENIED
        assert method(request, metadata=[("authorization", "Bearer call")]).text == "ad"


def test_live_stream_has_more_results_than_a_reply_may_hold_and_then_its_error(ads: Any, request_of: Any) -> None:
    stream = ads.Watch(request_of(count=300, padding=bytes(1 << 20), status=409))
    assert [int(ad.text) for ad in islice(stream, 300)] == list(range(300))
    assert failure(next, stream).code() == StatusCode.ABORTED


def test_live_generator_waits_for_a_paused_stub_and_is_closed_when_it_cancels(
    ads: Any, request_of: Any, count: Callable[[str], int]
) -> None:
    """Of 5 GB, no more than 100 MB are produced before the stub reads on."""
    stream = ads.Watch(request_of(text="paused", count=100_000, padding=bytes(50_000)))
    assert next(stream).text == "0"
    before, yielded = 0, count("paused yielded")
    while before != yielded and yielded < 2_000:
        time.sleep(0.5)
        before, yielded = yielded, count("paused yielded")
    assert yielded < 2_000
    assert [int(ad.text) for ad in islice(stream, 2_000)] == list(range(1, 2_001))
    assert count("paused closed") == 0
    stream.cancel()
    wait_for(count, "paused closed")


def test_silent_live_generator_is_closed_by_a_cancellation_or_the_deadline(
    ads: Any, request_of: Any, count: Callable[[str], int]
) -> None:
    stream = ads.Watch(request_of(text="silent", count=1))
    assert next(stream).text == "0"
    stream.cancel()
    wait_for(count, "silent closed")
    assert failure(ads.Watch, request_of(text="timed", count=1), timeout=1).code() == StatusCode.DEADLINE_EXCEEDED
    wait_for(count, "timed closed", times=count("timed yielded"))


@pytest.mark.parametrize("victim", ["server", "gateway"])
def test_live_stream_that_is_cut_ends_as_internal(shop: Generated, request_of: Any, victim: str) -> None:
    with cluster() as made:
        server = made.serve(script=str(shop.folder / "ad_service.py"))
        served = gateway(made, "--grpc-port", "0", "--drain", "0.2")
        with grpc.insecure_channel(address(served)) as channel:
            stream = shop.stubs.AdServiceStub(channel).Watch(request_of(count=2))
            assert [ad.text for ad in islice(stream, 2)] == ["0", "1"]
            if victim == "server":
                server.kill()
            else:
                served.gateway.interrupt()
            assert failure(next, stream).code() == StatusCode.INTERNAL


def test_server_on_the_page_answers_its_stub(shop: Generated, request_of: Any) -> None:
    [source] = [block for language, block in code_blocks(PAGE.read_text(encoding="utf-8")) if language == "py"]
    (shop.folder / "ads.py").write_text(source)
    with cluster() as made:
        made.serve(script=str(shop.folder / "ads.py"))
        [option] = re.findall(r"--grpc-port 8081 --grpc-service (\S+)", PAGE.read_text(encoding="utf-8"))
        with grpc.insecure_channel(address(gateway(made, "--grpc-port", "0", "--grpc-service", option))) as channel:
            ads = shop.stubs.AdServiceStub(channel)
            assert [ad.text for ad in ads.List(request_of(text="two boats"))] == ["two", "boats"]
            assert failure(ads.GetAds, request_of()).code() == StatusCode.NOT_FOUND


def test_statuses_on_the_page_give_their_codes(ads: Any, request_of: Any) -> None:
    rows = re.findall(r"^\| `(\w+)` \| (\d+) \|", PAGE.read_text(encoding="utf-8"), re.MULTILINE)
    assert len(rows) == 8
    assert [(failure(ads.Fail, request_of(status=int(status))).code().name, status) for _, status in rows] == rows


def retrying_channel(target: str, code: str) -> grpc.Channel:
    config = {"methodConfig": [{"name": [{}], "retryPolicy": RETRY_POLICY | {"retryableStatusCodes": [code]}}]}
    return grpc.insecure_channel(target, [("grpc.service_config", json.dumps(config))])


def test_short_error_can_be_retried_by_a_policy(
    served: Served, shop: Generated, request_of: Any, count: Callable[[str], int]
) -> None:
    """A policy applies only if the error comes in one frame with the headers."""
    before = count("charged")
    with retrying_channel(address(served), "ABORTED") as channel:
        failure(shop.stubs.AdServiceStub(channel).Charge, request_of(text="x" * 900, status=409))
    assert count("charged") - before == RETRY_POLICY["maxAttempts"]


def test_error_of_any_size_passes_nginx_and_runs_once(
    served: Served, shop: Generated, request_of: Any, count: Callable[[str], int], tmp_path: Path
) -> None:
    port = free_port()
    block = f"server {{ listen 127.0.0.1:{port} http2; location / {{ grpc_pass grpc://{address(served)}; }} }}"
    texts = [letter * size for letter in "x~港" for size in [*range(0, 1700, 100), 50_000]]
    expected = [(request_of(text=text), StatusCode.UNKNOWN) for text in texts]
    expected += [(request_of(text=text, status=404), StatusCode.NOT_FOUND) for text in texts]
    expected += [(request_of(status=404, count=size), StatusCode.NOT_FOUND) for size in range(2600, 3200, 20)]
    before = count("charged")
    with nginx(tmp_path, block), retrying_channel(f"127.0.0.1:{port}", "UNAVAILABLE") as channel:
        charge = shop.stubs.AdServiceStub(channel).Charge
        assert [failure(charge, request).code() for request, _ in expected] == [code for _, code in expected]
    assert count("charged") - before == len(expected)
