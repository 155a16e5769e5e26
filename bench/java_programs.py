"""Compiles and runs the Java programs of the benchmarks."""

from __future__ import annotations

import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from tempfile import TemporaryDirectory

from bench.processes import REPOSITORY


@contextmanager
def bench_class() -> Iterator[list[str]]:
    """Compile the benchmark class, and yield the command that runs it. Needs a JDK and Maven."""
    sources = [*(REPOSITORY / "java/src/main/java").rglob("*.java"), REPOSITORY / "bench/java/Bench.java"]
    fetch = ["bash", str(REPOSITORY / "java/fetch_dependencies.sh")]
    jackson = f"{subprocess.check_output(fetch, text=True).strip()}/*"
    with TemporaryDirectory(prefix="palm-bench-") as classes:
        subprocess.run(["javac", "--release", "17", "-cp", jackson, "-d", classes, *sources], check=True)
        yield ["java", "-cp", f"{classes}:{jackson}", "Bench"]


@contextmanager
def client(java: list[str], gateway: str, route: str, payload_bytes: int) -> Iterator[Callable[[int], float]]:
    """Start the Java client. Yields a function that sends a number of messages and returns the messages per second."""
    words = [*java, gateway, route, str(payload_bytes)]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdin is not None and process.stdout is not None
        asks, answers = process.stdin, process.stdout

        def ask(messages: int) -> float:
            print(messages, file=asks, flush=True)
            return float(answers.readline())

        yield ask
