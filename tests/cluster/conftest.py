"""Fixtures that provide a Docker engine and PALM's image."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support import containers

ROOT = Path(__file__).resolve().parents[2]


@pytest.fixture(scope="session", autouse=True)
def engine() -> Iterator[None]:
    with containers.engine():
        yield


@pytest.fixture(scope="session")
def image(engine: None) -> Iterator[str]:
    """Build PALM's image from the Dockerfile, on a base that resembles python:slim."""
    tag = "palm-test/deployed"
    base = f"BASE={containers.base_image()}"
    build = ["docker", "build", "--network", "host", "--build-arg", base, "--tag", tag, str(ROOT)]
    done = subprocess.run(build, env={**os.environ, "DOCKER_BUILDKIT": "0"}, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
    yield tag
    subprocess.run(["docker", "rmi", tag], capture_output=True, check=True)
