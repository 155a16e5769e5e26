"""Starts a throwaway `redis-server`, which keeps nothing on disk and exits with its parent."""

from __future__ import annotations

import asyncio
import shutil
import subprocess
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from palm.errors import HarnessError
from palm.sim.services.service import LOOPBACK
from palm.testbed.etcd import DYING_WITH_PARENT, START_TIMEOUT_S

PROGRAM = "redis-server"
_POLL_INTERVAL_S = 0.02


@asynccontextmanager
async def redis_server(port: int, folder: Path) -> AsyncIterator[None]:
    """Run an empty Redis on a reserved port. Raises HarnessError if it does not start."""
    log = folder / f"redis-{port}.log"
    command = [*DYING_WITH_PARENT, shutil.which(PROGRAM) or PROGRAM]
    command += ["--bind", LOOPBACK, "--port", str(port), "--dir", str(folder), "--save", ""]
    with log.open("wb") as output:
        process = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True
        )
    try:
        deadline = time.monotonic() + START_TIMEOUT_S
        while not await _is_listening(port):
            if process.poll() is not None or time.monotonic() > deadline:
                raise HarnessError(f"{PROGRAM} did not start: {log.read_text(errors='replace')[-1000:]}")
            await asyncio.sleep(_POLL_INTERVAL_S)
        yield
    finally:
        process.kill()
        process.wait()


async def _is_listening(port: int) -> bool:
    try:
        _, writer = await asyncio.open_connection(LOOPBACK, port)
    except ConnectionError:
        return False
    writer.close()
    return True
