"""Fixtures that provide a Docker engine and PALM's image."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support import containers

ROOT = Path(__file__).resolve().parents[2]
TAG = "palm-test/deployed"


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Run the tests that need PALM's image last. The others mostly wait, and it is built meanwhile."""
    items.sort(key=_needs_image)


def _needs_image(item: pytest.Item) -> bool:
    return item.path.parent == Path(__file__).parent and "image" in item.fixturenames


@pytest.fixture(scope="session", autouse=True)
def engine() -> Iterator[None]:
    with containers.engine():
        yield


@pytest.fixture(scope="session", autouse=True)
def build(engine: None, request: pytest.FixtureRequest) -> Iterator[Future[None] | None]:
    """Start to build PALM's image in the background, if any selected test needs it."""
    if not any(map(_needs_image, request.session.items)):
        yield None
        return
    with ThreadPoolExecutor() as threads:
        yield (building := threads.submit(_build_image))
    if building.exception() is None:
        subprocess.run(["docker", "rmi", TAG], capture_output=True, check=True)


@pytest.fixture(scope="session")
def image(build: Future[None]) -> str:
    build.result()
    return TAG


def _build_image() -> None:
    """Build PALM's image from the Dockerfile, on a base that resembles python:slim."""
    base = f"BASE={containers.base_image()}"
    command = ["docker", "build", "--network", "host", "--build-arg", base, "--tag", TAG, str(ROOT)]
    done = subprocess.run(command, env={**os.environ, "DOCKER_BUILDKIT": "0"}, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
