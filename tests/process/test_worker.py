"""A supervisor's handle on a new worker, in an order of events that real workers reach only by chance."""

import asyncio
import subprocess
import sys
import threading

import pytest

from palm.process.channel import Channel, Ready, Replace, channel_pair
from palm.process.worker import Worker

WORKER = """
import signal, sys
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
print(flush=True)
for _ in range(int(sys.argv[1])):
    signal.sigwait([signal.SIGTERM])
    print(flush=True)
sys.exit(signal.sigtimedwait([signal.SIGTERM], 20) is None)
"""


@pytest.mark.parametrize("ignored", [0, 1], ids=["default", "own_handler_takes_the_first_signal"])
def test_outdated_worker_that_reports_ready_stops_and_replaces_no_other(ignored):
    may_exit = threading.Event()

    async def outcome(process):
        def wait():
            may_exit.wait()
            return process.wait()

        channel, child_end = channel_pair()
        worker = Worker(process.pid, channel, wait, lambda: None)
        worker.stop_outdated()
        if ignored:
            process.stdout.readline()
        Channel(child_end.detach()).send(Ready("shop"))
        await worker.wait_until(lambda: worker.is_ready)
        asyncio.get_running_loop().call_soon(may_exit.set)
        return await worker.try_as_replacement(Replace("shop.py has changed"), "shop", drain_s=5), worker.has_exited

    with subprocess.Popen([sys.executable, "-c", WORKER, str(ignored)], stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        assert asyncio.run(outcome(process)) == ("the new worker's files changed while it was starting", True)
    assert process.returncode == 0
