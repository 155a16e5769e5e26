"""The development registry that `palm run` processes host in turn. Each `DevRegistry` here stands for one process."""

from __future__ import annotations

import asyncio
import socket
import subprocess
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, suppress

import pytest

from palm.dev_registry.registry import EmbeddedRegistry
from palm.process import dev_registry
from palm.process.dev_registry import DevRegistry
from palm.process.endpoints import is_listening, split
from tests.support.aio import in_loop, until
from tests.support.etcd import free_ports

StartRegistries = Callable[[int], Awaitable[list[DevRegistry]]]


@pytest.fixture
def output(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[str]]:
    """Capture the terminal output, and move the default registry to a private port."""
    lines: list[str] = []
    monkeypatch.setattr(dev_registry, "DEFAULT_ENDPOINT", f"127.0.0.1:{free_ports(1)[0]}")
    monkeypatch.setattr(dev_registry, "say", lines.append)
    yield lines


async def wait_for(output: list[str], count: int) -> None:
    async def has_all_output() -> bool:
        return len(output) >= count

    await until(has_all_output, within_s=60)


@pytest.fixture
def start_registries(monkeypatch: pytest.MonkeyPatch) -> Iterator[StartRegistries]:
    """A function that starts the given number of `DevRegistry` objects, each watching the current registry."""
    wait_for_disconnect, watched, made = dev_registry.wait_for_disconnect, list[str](), list[DevRegistry]()

    async def watch(endpoint: str) -> None:
        watched.append(endpoint)
        await wait_for_disconnect(endpoint)

    async def start(count: int) -> list[DevRegistry]:
        for _ in range(count):
            made.append(DevRegistry(()).__enter__())
            made[-1].start_standby()

        async def all_watch() -> bool:
            return len(watched) >= count

        await until(all_watch, within_s=60)
        return made

    monkeypatch.setattr(dev_registry, "wait_for_disconnect", watch)
    yield start
    for part in made:
        part.close()


def end(part: DevRegistry) -> None:
    part.stop_standby()
    part.close()


@in_loop
async def test_one_process_takes_over_and_all_report_it(output: list[str], start_registries: StartRegistries) -> None:
    """Each process says whether it or another one now hosts the registry."""
    first, *others = await start_registries(3)
    assert "this process serves one, for development" in output.pop()
    end(first)
    await wait_for(output, 2)
    assert sorted("this process serves the next one" in line for line in output) == [False, True]
    assert sum("another `palm run` serves the next one" in line for line in output) == 1
    assert is_listening(dev_registry.DEFAULT_ENDPOINT)
    for part in others:
        part.stop_standby()


@in_loop
async def test_killed_registry_is_replaced(output: list[str], start_registries: StartRegistries) -> None:
    [part] = await start_registries(1)
    assert part._child is not None
    part._child.kill()
    await wait_for(output, 2)
    assert "this process serves the next one" in output[1]
    part.stop_standby()


@in_loop
async def test_process_retries_if_the_port_is_briefly_taken(
    output: list[str], start_registries: StartRegistries, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Any outgoing connection on the machine may use that port number for a moment."""
    [part] = await start_registries(1)
    has_port, tried = dev_registry._wait_until_listening, list[bool]()

    def has_port_later(child: subprocess.Popen[bytes]) -> bool:
        if not tried:
            child.kill()
        tried.append(has_port(child))
        return tried[-1]

    monkeypatch.setattr(dev_registry, "_wait_until_listening", has_port_later)
    assert part._child is not None
    part._child.kill()
    await wait_for(output, 2)
    assert "this process serves the next one" in output[1] and tried == [False, True]
    part.stop_standby()


@in_loop
async def test_unresponsive_listener_on_the_port_does_not_block_the_loop(
    output: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The loop must still be able to end the wait for the registry, and handle signals."""
    place, probes = split(dev_registry.DEFAULT_ENDPOINT), list[str]()
    monkeypatch.setattr(
        dev_registry, "is_listening", lambda endpoint: probes.append(endpoint) or is_listening(endpoint)
    )
    with socket.create_server(place, backlog=0), ExitStack() as waiting:
        with suppress(TimeoutError):
            while True:
                waiting.enter_context(socket.create_connection(place, 0.2))
        part = DevRegistry(())
        part.start_standby()
        await wait_for(probes, len(probes) + 2)  # the loop has run between two probes of the standby
        part.stop_standby()
        part.close()
    assert output == []


@in_loop
async def test_stopping_process_does_not_take_over(output: list[str], start_registries: StartRegistries) -> None:
    first, second = await start_registries(2)
    second.stop_standby()
    end(first)
    await asyncio.wait([second._standby_task], timeout=60)  # only this task could take over
    assert second._standby_task.cancelled() and len(output) == 1
    assert not is_listening(dev_registry.DEFAULT_ENDPOINT)
    second.close()


@in_loop
async def test_port_of_a_standalone_registry_is_not_taken_over(
    output: list[str], start_registries: StartRegistries
) -> None:
    """The user can restart `palm registry` on the same port, and the processes say so meanwhile."""
    host, port = split(dev_registry.DEFAULT_ENDPOINT)
    standing = EmbeddedRegistry()
    await standing.start(host, port)
    [part] = await start_registries(1)
    assert output == []
    await standing.aclose()
    await wait_for(output, 1)
    assert "start `palm registry` again" in output[0]
    again = EmbeddedRegistry()
    await again.start(host, port)
    end(part)
    await again.aclose()


@in_loop
async def test_process_with_an_explicit_etcd_hosts_no_registry(output: list[str]) -> None:
    with DevRegistry(("etcd-1:2379",)) as part:
        part.start_standby()
        assert output == []
        assert not is_listening(dev_registry.DEFAULT_ENDPOINT)
