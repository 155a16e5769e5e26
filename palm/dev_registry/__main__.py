"""`python -m palm.dev_registry HOST PORT PARENT`: the development registry of the `palm run` whose PID is PARENT.

The registry writes its port to stdout when it is ready, and exits when the `palm run` process exits.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys

from palm.net.system.parent_death import signal_on_parent_exit
from palm.net.system.startup import importing_without_gc


def report_ready(port: int) -> None:
    os.write(1, b"%d\n" % port)


if __name__ == "__main__":
    with importing_without_gc():
        from palm.dev_registry.registry import serve

    host, port, parent = sys.argv[1:]
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.SIG_IGN)  # service managers signal every process of a unit
    signal_on_parent_exit(int(parent), signal.SIGKILL)
    try:
        asyncio.run(serve(host, int(port), report_ready, has_takeover=True))
    except OSError:
        sys.exit(1)  # the port is in use
