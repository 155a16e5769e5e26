"""A server, a client and etcd in separate containers find each other through the registry alone."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from testcontainers.core.container import DockerContainer
from testcontainers.core.network import Network

from tests.support.containers import etcd_on

pytestmark = pytest.mark.containers

SERVER = """
from palm import RegisteredServer, run_server


class Shouting(RegisteredServer):
    def shout(self, message):
        return message.upper() + b"!"


if __name__ == "__main__":
    run_server(Shouting, "my_server", ["shout"])
"""
ETCD = "http://etcd:2379"
CLIENT_S = 60


@pytest.fixture
def server_file(tmp_path: Path) -> Path:
    path = tmp_path / "server.py"
    path.write_text(SERVER)
    return path


@contextmanager
def palm(image: str, network: Network, *arguments: str, file: Path | None = None) -> Iterator[DockerContainer]:
    """Run `palm ARGUMENTS` in a temporary container, with `file` mounted."""
    container = DockerContainer(image).with_network(network).with_command([*arguments])
    if file is not None:
        container.with_volume_mapping(file, f"/app/{file.name}")
    with container:
        yield container


def logs(container: DockerContainer) -> str:
    return str(container.get_wrapped_container().logs(), errors="replace")


def ended(container: DockerContainer) -> tuple[int, str]:
    """Wait for the container to exit, and return its exit code and stdout."""
    wrapped = container.get_wrapped_container()
    code = int(wrapped.wait(timeout=CLIENT_S)["StatusCode"])
    return code, wrapped.logs(stdout=True, stderr=False).decode()


def assert_answered(client: DockerContainer, server: DockerContainer, expected: str) -> None:
    code, printed = ended(client)
    assert (code, printed.strip()) == (0, expected), f"client: {logs(client)}\nserver: {logs(server)}"


@pytest.mark.long
def test_server_answers_earlier_and_later_clients_and_drains_on_sigterm(image: str, server_file: Path) -> None:
    """The only configured address is etcd's, and a client waits for a server that starts later. After `docker stop`,
    the exit code is 0 and the server's record is gone from etcd.
    """
    call = "call", "--etcd", ETCD, "--wait", "30", "--timeout", "30", "my_server.shout"
    with (
        Network() as network,
        etcd_on(network, "etcd") as etcd,
        palm(image, network, *call, "early") as early,
        palm(image, network, "run", "/app/server.py", "--etcd", ETCD, file=server_file) as server,
    ):
        assert_answered(early, server, "EARLY!")
        with palm(image, network, *call, "hello") as later:
            assert_answered(later, server, "HELLO!")
        wrapped = server.get_wrapped_container()
        assert etcd.etcdctl("get", "--prefix", "", "--keys-only").strip(), "the server did not register"
        wrapped.stop(timeout=10)
        assert wrapped.wait()["StatusCode"] == 0, logs(server)
        left = etcd.etcdctl("get", "--prefix", "", "--keys-only").split()
        assert [key for key in left if "my_server" in key] == ["/palm/palm/terms/my_server"], (
            "only the term counter may remain"
        )
