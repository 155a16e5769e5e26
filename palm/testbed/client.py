"""Runs the clients that a scenario places on one machine, with their jobs and store operations, in a real process."""

from __future__ import annotations

import asyncio
from typing import Any

from palm.core.message import Peer
from palm.errors import RegistryError
from palm.runtime.client.engine import ClientEngine
from palm.scenario.checks.evaluate import jobs_with_checked_results
from palm.scenario.jobs import JobBlock
from palm.scenario.run.job_load import JobLoad
from palm.scenario.run.store_load import StoreLoad
from palm.sim.cluster import RESTART_DELAY_NS
from palm.sim.leaks import held_by_client, open_jobs
from palm.sim.recorder import ClientInstrument
from palm.testbed.agent import Agent
from palm.testbed.config import ClientSpec, clients_on


class ClientProcess:
    """A process that runs all of the clients that a scenario places on one machine. Each client has its own
    `ClientEngine`.
    """

    def __init__(self, agent: Agent) -> None:
        self._agent = agent
        self._engines: list[ClientEngine] = []
        self._clients = clients_on(agent.scenario, agent.config.machine)
        self._loads: list[JobLoad] = []
        self._stores = {
            store.client: store
            for store in StoreLoad.for_workloads(agent.scenario.stores, agent.clock, self._report_ended)
            if store.machine == agent.config.machine
        }

    async def run(self) -> None:
        await self._agent.serve(self._on_command, self._begin())

    async def _begin(self) -> None:
        async with asyncio.TaskGroup() as group:
            for peer, client in zip(self._agent.config.peers, self._clients, strict=True):
                loads = [self._make_load(job, part) for job, part in client.jobs]
                self._loads += loads
                group.create_task(self._start_client(Peer(peer), client, loads))

    def _make_load(self, job: JobBlock, part: str) -> JobLoad:
        agent = self._agent
        is_checked = job.id in jobs_with_checked_results(agent.scenario)
        return JobLoad(job, part, agent.clock, agent.outbox, keeps_results=is_checked, on_end=self._report_ended)

    async def _start_client(self, peer: Peer, client: ClientSpec, loads: list[JobLoad]) -> None:
        agent = self._agent
        lease = agent.scenario.world.registry.lease
        await asyncio.sleep(client.start_ns / 1e9)
        while True:
            host = agent.host(peer, name=client.name)
            instrument = ClientInstrument(agent.outbox)
            engine = ClientEngine(
                host,
                name="client",
                ttl_s=lease.ttl_ns // 1_000_000_000,
                renew=lease.renew_ns,
                instrument=agent.with_recorder(instrument),
                can_be_secure=agent.scenario.can_be_secure,
            )
            try:
                await engine.start()
                break
            except RegistryError:
                await engine.aclose(0.0)
                await asyncio.sleep(RESTART_DELAY_NS / 1e9)
        self._engines.append(engine)
        agent.directories.append(engine.directory)
        for load in loads:
            load.begin(engine, instrument)
        store = self._stores.get(client.name)
        if store is not None:
            store.begin(engine, instrument)
        agent.channel.send(jobs=agent.outbox.jobs)

    def _report_ended(self) -> None:
        self._agent.flush()
        ended = [load.name for load in self._loads if load.has_ended]
        self._agent.channel.send(ended=ended + [store.client for store in self._stores.values() if store.has_ended])

    def _on_command(self, command: str, argument: Any) -> None:
        channel = self._agent.channel
        match command:
            case "cancel":
                count = sum(load.cancel() for load in self._loads if load.job.id == argument)
                self._agent.faults.add_hits(f"cancel {argument}", count)
            case "open":
                channel.send(open=[job for engine in self._engines for job in open_jobs(engine)])
            case "clients":
                channel.send(clients=[engine.host.transport.peer for engine in self._engines])
            case "held_for":
                channel.send(
                    held_for=[engine.host.transport.peer for engine in self._engines if held_by_client(engine)]
                )
            case "held":
                for item in self._loads:
                    item.update_ledger()
                self._agent.flush()
                channel.send(
                    ledgers={load.name: load.ledger for load in self._loads},
                    received={load.name: load.received for load in self._loads if load.received is not None},
                    operations=[
                        (store.workload.id, operation)
                        for store in self._stores.values()
                        for operation in store.all_operations()
                    ],
                    held=[leak for engine in self._engines for leak in held_by_client(engine)],
                )
            case _:
                self._agent.execute_command(command, argument)
