"""Starts the servers of the streaming benchmarks, and compares PALM with the better of grpcio's two APIs."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from bench.harness.figures import Figure, among
from bench.harness.processes import REPOSITORY, Fleet, first_line, free_port, python_path
from bench.streamed_results.feed_readers import SIDES

ORDINARY, LIVE = "bench.streamed_results.feeds:Feed", "bench.streamed_results.feeds_live:LiveFeed"


class Server(NamedTuple):
    address: str
    """The address for `bench.streamed_results.feed_readers`."""
    pid: int


def start_palm(fleet: Fleet, target: str, round_trip_s: float = 0, package: Path = REPOSITORY) -> Server:
    etcd, port = fleet.registry(), free_port()
    fleet.turn_encryption_off(etcd)
    options = ["--port", str(port), "--advertise", _address_behind_link(fleet, port, round_trip_s)]
    command = ["-P", "-m", "palm", "run", target, "--name", "feed", "--etcd", etcd, *options]
    return Server(etcd, fleet.start(*command, PYTHONPATH=python_path(package)).pid)


def start_grpc(fleet: Fleet, side: str, round_trip_s: float = 0) -> Server:
    port = free_port()
    function = "serve_grpc" if side == "grpcio" else "serve_grpc_async"
    process = fleet.child(f"bench.streamed_results.feeds:{function}", port=port)
    first_line(process)
    return Server(_address_behind_link(fleet, port, round_trip_s), process.pid)


def start_sides(fleet: Fleet, target: str, round_trip_s: float = 0) -> dict[str, Server]:
    """Return a server for each of `SIDES`. PALM's two sides share one."""
    palm = start_palm(fleet, target, round_trip_s)
    return {side: palm if side.startswith("PALM") else start_grpc(fleet, side, round_trip_s) for side in SIDES}


def start_readers(
    fleet: Fleet, servers: Mapping[str, Server], figure: str, **arguments: Any
) -> dict[str, Callable[[], float]]:
    """Start the generator `figure` of `bench.streamed_results.feed_readers` for each side."""
    return {
        side: fleet.rounds(
            f"bench.streamed_results.feed_readers:{figure}", side=side, address=server.address, **arguments
        )
        for side, server in servers.items()
    }


def beside_grpc(bench: str, unit: str, results: dict[str, list[float]], bound: str, factor: float) -> Figure:
    best = max if bound == "at least" else min
    peer = best(("grpcio", "grpc.aio"), key=lambda side: median(results[side]))
    return among(bench, unit, results, peer, bound, factor)


def _address_behind_link(fleet: Fleet, port: int, round_trip_s: float) -> str:
    if round_trip_s:
        port = fleet.announcing("bench.harness.slow_link:serve", port=port, round_trip_s=round_trip_s)
    return f"127.0.0.1:{port}"
