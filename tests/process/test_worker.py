"""A supervisor's handle on a new worker, in an order of events that real workers reach only by chance."""

import asyncio
import subprocess
import threading

from palm.process.channel import Channel, Ready, Replace, channel_pair
from palm.process.worker import Worker


def test_outdated_worker_that_reports_ready_replaces_no_other():
    may_exit = threading.Event()

    async def outcome(process):
        def wait():
            may_exit.wait()
            return process.wait()

        channel, child_end = channel_pair()
        worker = Worker(process.pid, channel, wait, lambda: None)
        worker.stop_outdated()
        Channel(child_end.detach()).send(Ready("shop"))
        await worker.wait_until(lambda: worker.is_ready)
        asyncio.get_running_loop().call_soon(may_exit.set)
        return await worker.try_as_replacement(Replace("shop.py has changed"), "shop", drain_s=5), worker.has_exited

    with subprocess.Popen(["sleep", "60"]) as process:
        assert asyncio.run(outcome(process)) == ("the new worker's files changed while it was starting", True)
