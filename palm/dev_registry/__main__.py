"""`python -m palm.dev_registry HOST PORT PARENT`: the registry of a `palm run`, whose pid is PARENT. It ends with that
process, and says on stdout when it answers."""

from __future__ import annotations

import asyncio
import os
import signal
import sys

from palm.dev_registry.registry import serve
from palm.net.system.parent_death import end_with


def say_ready(port: int) -> None:
    os.write(1, b".")


if __name__ == "__main__":
    host, port, parent = sys.argv[1:]
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.SIG_IGN)  # service managers send them to each process of a unit
    end_with(int(parent), signal.SIGKILL)
    try:
        asyncio.run(serve(host, int(port), say_ready, in_turn=True))
    except OSError:
        sys.exit(1)  # another process has the port
