"""Runs etcd members in containers, for machines that have a container engine but no `etcd` binary.

A container engine can kill, pause and start containers. Scenarios can therefore inject the same faults into an etcd
container as into a local etcd process. This module needs the `testcontainers` package and an etcd image that the user
chooses.
"""

from __future__ import annotations

import os
from contextlib import ExitStack
from typing import TYPE_CHECKING

from palm.errors import HarnessError
from palm.testbed.etcd import Ports, RealEtcd

if TYPE_CHECKING:
    from testcontainers.core.network import Network

# Disable testcontainers' cleanup container (Ryuk), whose image would have to be pulled. Each test run removes its own
# containers.
os.environ.setdefault("TESTCONTAINERS_RYUK_DISABLED", "true")

IMAGE_VARIABLE = "PALM_ETCD_IMAGE"
_CLIENT, _PEER = 2379, 2380


def etcd_in_containers(count: int) -> RealEtcd:
    """Create an etcd cluster of `count` containers on a private network, published on loopback ports.

    Raises HarnessError if the image, the container engine or `testcontainers` is missing.
    """
    image = os.environ.get(IMAGE_VARIABLE)
    if not image:
        raise HarnessError(
            f"--etcd containers needs an image whose entry point is etcd: set {IMAGE_VARIABLE} to its name "
            "(to build one from PALM's sources: python tools/make_etcd_image.py)"
        )
    try:
        from docker.errors import DockerException
        from testcontainers.core.network import Network
    except ImportError as error:
        raise HarnessError("--etcd containers needs testcontainers: pip install testcontainers") from error
    stack = ExitStack()
    try:
        network = stack.enter_context(Network())
        names = [f"m{n}" for n in range(count)]
        initial = ",".join(f"{name}=http://{name}:{_PEER}" for name in names)
        ports = Ports(count)
        stack.callback(ports.close)
        members = [
            ContainerMember(image, network, name, port, initial)
            for name, port in zip(names, ports.numbers, strict=True)
        ]
        for member in members:
            stack.callback(member.remove)
    except (DockerException, OSError) as error:
        stack.close()
        raise HarnessError(f"--etcd containers needs a running container engine that has {image}: {error}") from error
    return RealEtcd(members, is_immediate=False, close=stack.close)


class ContainerMember:
    """An `EtcdMember` that runs in a container."""

    def __init__(self, image: str, network: Network, name: str, port: int, initial: str) -> None:
        from testcontainers.core.container import DockerContainer

        self.endpoint = f"127.0.0.1:{port}"
        self._is_created = False
        self._is_frozen = False
        self._container = DockerContainer(image).with_network(network).with_network_aliases(name)
        self._container.with_command(
            [
                f"--name={name}",
                "--data-dir=/data",
                f"--listen-client-urls=http://0.0.0.0:{_CLIENT}",
                f"--advertise-client-urls=http://{self.endpoint}",
                f"--listen-peer-urls=http://0.0.0.0:{_PEER}",
                f"--initial-advertise-peer-urls=http://{name}:{_PEER}",
                f"--initial-cluster={initial}",
                "--logger=zap",
            ]
        )
        # Set the port mapping directly, because testcontainers' method would publish it on all interfaces.
        ports: dict[str, object] = self._container.ports  # type: ignore[assignment]  # the Docker client accepts pairs
        ports[f"{_CLIENT}/tcp"] = ("127.0.0.1", port)

    @property
    def is_up(self) -> bool:
        return self._is_created and self._state() in ("running", "paused", "created")

    def start(self) -> None:
        from docker.errors import DockerException

        try:
            if self._is_created:
                self._container.get_wrapped_container().start()
            else:
                self._container.start()
                self._is_created = True
        except (DockerException, OSError) as error:
            raise HarnessError(f"the container engine could not start etcd at {self.endpoint}: {error}") from error

    def kill(self) -> None:
        if self.is_up:
            self.thaw()  # a paused container cannot be killed
            wrapped = self._container.get_wrapped_container()
            wrapped.kill()
            wrapped.wait()

    def freeze(self) -> None:
        if self.is_up and not self._is_frozen:
            self._container.get_wrapped_container().pause()
            self._is_frozen = True

    def thaw(self) -> None:
        if self._is_frozen:
            self._container.get_wrapped_container().unpause()
            self._is_frozen = False

    def back_up(self) -> None:
        raise HarnessError("cannot save the data of a containerized etcd: run the file without --etcd containers")

    def lose_data(self) -> None:
        self.remove()
        self._is_created = False

    def last_output(self) -> str:
        if not self._is_created:
            return "the container was not created"
        logs: bytes = self._container.get_wrapped_container().logs(tail=5)
        return logs.decode(errors="replace")[-300:].strip()

    def remove(self) -> None:
        if self._is_created:
            self._container.stop()

    def _state(self) -> str:
        wrapped = self._container.get_wrapped_container()
        wrapped.reload()
        return str(wrapped.status)
