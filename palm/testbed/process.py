"""The entry point of one process of a scenario: a server instance, or the clients of one of the scenario's machines.

`python -m palm.testbed START FD` starts a fork server, which forks all of the processes under test. START is a JSON
object with the scenario file's path and the settings of the test run. Each forked process receives its configuration
(`ProcessConfig`) from the scenario runner, reports that it is ready, and waits for the runner's signal to begin.
"""

from __future__ import annotations

import asyncio
import json
import os
import selectors
import signal
import socket
import sys
from typing import cast

from palm.errors import PalmError
from palm.net.children.fork_server import run_fork_server
from palm.net.system import forks
from palm.net.system.parent_death import signal_on_parent_exit
from palm.net.threads.main_thread import MainThread
from palm.scenario.scenario import Scenario
from palm.testbed.agent import Agent
from palm.testbed.channel import Channel
from palm.testbed.client import ClientProcess
from palm.testbed.config import ProcessConfig, RunSettings
from palm.testbed.environment import enter_environment
from palm.testbed.scale import load_scaled
from palm.testbed.server import ServerProcess

SWITCH_INTERVAL_S = 1e-4


def main(text: str, requests: str) -> None:
    start = RunSettings(**json.loads(text))
    signal_on_parent_exit(start.parent, signal.SIGKILL)
    scenario = load_scaled(start.file, start.scale, start.seed)
    channel, log = run_fork_server(int(requests))
    os.dup2(log, 1)
    os.dup2(log, 2)
    os.close(log)
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    forks.install_hooks(lambda: None)
    main_thread = MainThread()
    main_thread.run(lambda: _main(scenario, start.seed, socket.socket(fileno=channel), main_thread), _loop)
    os._exit(0)  # do not wait for user code threads that are still sleeping


async def _main(scenario: Scenario, seed: int, sock: socket.socket, main_thread: MainThread) -> int:
    channel = await Channel.from_socket(sock)
    try:
        agent = Agent(await _read_config(channel), scenario, seed, channel, main_thread)
        enter_environment(scenario, agent.config.variables)
        process: ServerProcess | ClientProcess
        if agent.config.server:
            process = await main_thread.call(lambda: ServerProcess(agent))
        else:
            process = ClientProcess(agent)
    except PalmError as error:
        channel.send(failed=str(error))
        await channel.flush()
        return 1
    await process.run()
    return 0


async def _read_config(channel: Channel) -> ProcessConfig:
    async for message in channel:
        return cast(ProcessConfig, message["config"])
    os._exit(0)  # the scenario runner has exited


def _loop() -> asyncio.AbstractEventLoop:
    # Use select, whose timeouts have microsecond resolution. epoll rounds to milliseconds, which is longer than most
    # injected network delays.
    return asyncio.SelectorEventLoop(selectors.SelectSelector())
