"""Generated protobuf messages in Java's servers and clients, and Java's generated stubs at the gateway."""

from __future__ import annotations

import platform
import shlex
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from palm import Client, HandlerFailed
from tests.gateway.conftest import gateway
from tests.gateway.test_grpc import address
from tests.gateway.test_stubs import STUBS, Generated, shop  # noqa: F401  # `shop` is a fixture
from tests.languages.conftest import HERE, JAVA_COMMAND, compile_programs, fetch_dependencies
from tests.languages.test_typed import assert_rejected, simulated_client
from tests.support.cluster import cluster

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def path(classes: str, tmp_path_factory: pytest.TempPathFactory) -> str:
    """Generate the messages and stubs of shop.proto, compile the programs, and return their class path."""
    if (platform.system(), platform.machine()) != ("Linux", "x86_64"):
        pytest.skip("grpc/pom.xml names the code generators for Linux on x86-64")
    libraries, folder = fetch_dependencies(HERE / "grpc/pom.xml"), tmp_path_factory.mktemp("grpc")
    protoc, plugin = sorted(Path(libraries.split(":")[0]).parent.glob("protoc-*.exe"))
    for program in protoc, plugin:
        program.chmod(0o755)
    outputs = f"--java_out={folder}", f"--plugin=protoc-gen-grpc={plugin}", f"--grpc_out={folder}"
    subprocess.run([protoc, f"-I{STUBS}", *outputs, "shop.proto"], check=True)
    return compile_programs(f"{classes}:{libraries}", folder, *folder.rglob("*.java"), *HERE.glob("grpc/*.java"))


@pytest.fixture(scope="module")
def messages(shop: Generated) -> Any:  # noqa: F811  # the fixture
    return shop.messages


@pytest.fixture(scope="module")
def client(path: str) -> Iterator[Client]:
    with simulated_client([*JAVA_COMMAND, "-cp", path, "AdServer"], "ad_service") as made:
        yield made


@pytest.mark.parametrize("language", [pytest.param("java", marks=pytest.mark.representative), "python"])
def test_stub_and_client_in_java_call_a_server_in_either_language(
    path: str,
    shop: Generated,  # noqa: F811  # the fixture
    language: str,
) -> None:
    in_java = f"exec: {shlex.join([*JAVA_COMMAND, '-cp', path, 'AdServer'])}"
    script = in_java if language == "java" else str(shop.folder / "ad_service.py")
    with cluster() as made:
        made.serve("--name", "ad_service", script=script)
        served = gateway(made, "--grpc-port", "0")
        command = [*JAVA_COMMAND, "-cp", path, "AdClient", address(served), served.url]
        output = subprocess.check_output(command, text=True, timeout=120)
    assert output.splitlines() == [
        "stub unary: boat",
        "stub empty: 0",
        "stub nothing: 0",
        "stub stream: [boat, boat]",
        "stub stream: []",
        "stub missing: UNIMPLEMENTED",
        f"call: {'boat' if language == 'java' else 'getLogo'}",
        "empty: 0",
        "stream: [boat, boat]",
        "job: boat",
    ]


@pytest.mark.representative
def test_health_client_in_java_checks_and_watches_a_service(path: str, tmp_path: Path) -> None:
    (tmp_path / "token").write_text("secret")
    with cluster() as made:
        server = made.serve()
        options = "--grpc-service=shop.v1.Letters=letters", f"--token-file={tmp_path / 'token'}"
        served = gateway(made, "--grpc-port", "0", *options)
        command = [*JAVA_COMMAND, "-cp", path, "HealthClient", address(served), "shop.v1.Letters"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as client:
            try:
                lines = [client.stdout.readline() for _ in range(4)]
                assert lines == ["gateway SERVING\n", "service SERVING\n", "other NOT_FOUND\n", "watch SERVING\n"]
                server.interrupt()
                assert client.stdout.readline() == "watch NOT_SERVING\n"
                served.gateway.interrupt()
                assert client.stdout.read() == "end UNAVAILABLE\n"
            finally:
                client.kill()


@pytest.mark.parametrize("function", ["getAds", "getLogo", "batched", "list"])
@pytest.mark.parametrize(("text", "padding"), [("港", b""), ("x", bytes(range(256)) * 400)], ids=["short", "long"])
def test_result_has_the_bytes_that_python_writes(
    client: Client, messages: Any, function: str, text: str, padding: bytes
) -> None:
    result = client.call(f"ad_service.{function}", messages.Request(text=text, padding=padding, count=1))
    assert result == messages.Ad(text=text, padding=padding).SerializeToString()


def test_empty_messages_are_results(client: Client, messages: Any) -> None:
    assert client.call("ad_service.getAds", messages.Request()) == b""
    assert list(client.stream("ad_service.list", messages.Request(count=3))) == [b""] * 3
    assert client.call("ad_service.getLogo", messages.Request()) is None


def test_message_needs_no_declared_result_type(client: Client, messages: Any) -> None:
    request = messages.Request(text="boat")
    assert client.call("ad_service.untyped", request, returns=messages.Request) == request


def test_nested_call_sends_and_returns_messages(client: Client, messages: Any) -> None:
    assert client.call("ad_service.getBanner", messages.Request(text="boat"), returns=messages.Ad).text == "boat"


def test_invalid_payload_is_the_callers_fault(client: Client) -> None:
    assert_rejected(client, "ad_service.getAds", b"\xff", "not valid protobuf")


def test_message_inside_json_is_refused(client: Client, messages: Any) -> None:
    with pytest.raises(HandlerFailed, match="protobuf message .* JSON"):
        client.call("ad_service.inJson", messages.Request())


def test_programs_own_serializer_still_applies(path: str, messages: Any) -> None:
    with simulated_client([*JAVA_COMMAND, "-DownMapper=true", "-cp", path, "AdServer"], "ad_service") as client:
        request = messages.Request(text="boat")
        assert client.call("ad_service.getAds", request) == b'"boat"'
        assert client.call("ad_service.inJson", request) == b'["boat"]'
        assert client.call("ad_service.untyped", request) == request.SerializeToString()
