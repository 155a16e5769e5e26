"""A job of one stage on many workers in a `World`, with generated faults."""

from __future__ import annotations

from dataclasses import dataclass, replace
from random import Random

from palm.core.client.node import ClientNode
from palm.core.client.window import WINDOW
from palm.core.effect import Deliver, Demand, Effect, Ended, Invoke, Withdraw
from palm.core.event import Consumed, Finished, FunctionsUnavailable, JobSpec, Offered, Opened, SourceEnded
from palm.core.message import Failure, Frame, Peer, Status
from palm.core.server.node import ServerNode
from palm.wire.fold import TABLE_CODEC
from tests.core.nodes import CLIENT, FIRST, instance_of
from tests.core.world import MS, NS, Process, World

FAULTS = ("crash", "vanish", "freeze", "cut", "drain", "lapse", "unable", "join", "pause", "lose", "double", "delay")


@dataclass(frozen=True)
class Load:
    """A job, relative to the number of workers. Each message takes from half to one and a half times `mean_s`."""

    messages_per_worker: float
    mean_s: float
    slots: int = 1
    window_per_worker: float | None = None
    at_most_once: bool = False
    failure_rate: float = 0.0
    killed_share: float = 0.0
    """The share of the workers that crash after `mean_s`."""
    drained_count: int = 0
    """How many workers stop gracefully, one every `mean_s`, as in a deploy."""


class Fleet(World):
    def __init__(self, workers: int, load: Load, seed: int = 0) -> None:
        super().__init__(Random(seed), uses_fast_paths=True)
        self.load, self.seed, self.frames = load, seed, 0
        count = round(load.messages_per_worker * workers)
        self.durations_ns = [round(load.mean_s * self.rng.uniform(0.5, 1.5) * NS) for _ in range(count)]
        self.failing = {sequence for sequence in range(count) if self.rng.random() < load.failure_rate}
        self.starts: list[tuple[int, int, Peer]] = []
        """The message, time and worker of each call of the function."""
        self.ends: dict[int, tuple[int, int]] = {}
        """The time and status of each message's outcome."""
        self.workers = [Worker(self) for _ in range(workers)]
        self.client = JobClient(self, round(load.window_per_worker * workers) if load.window_per_worker else WINDOW)
        for worker in self.workers[: round(load.killed_share * workers)]:
            self.at(self.now + round(load.mean_s * NS), self.inject, "crash", worker, 0)
        for turn, worker in enumerate(self.workers[: load.drained_count], start=1):
            self.at(self.now + round(turn * load.mean_s * NS), self.inject, "drain", worker, 0)

    def finish_job(self) -> None:
        self.run(600 * NS, until=lambda: self.client.has_ended)
        assert self.client.has_ended and len(self.ends) == len(self.durations_ns)

    def send(self, sender: Peer, receiver: Peer, frame: Frame) -> None:
        self.frames += 1
        if any(until > self.now for until in self.noise.values()):
            # Runs that send different numbers of frames must still lose the same ones.
            self.rng.seed(f"{self.seed} {sender} {receiver} {self.now}")
        super().send(sender, receiver, frame)

    def inject(self, fault: str, worker: Worker, duration_ns: int) -> None:
        if not worker.is_alive or self.records[worker.peer].draining:
            return
        match fault:
            case "crash" | "vanish":
                self.crash(worker, is_supervised=fault == "crash")
            case "freeze":
                worker.frozen_until = self.now + duration_ns
            case "pause":
                self.client.frozen_until = self.now + duration_ns
            case "cut":
                self.cut_until[frozenset((CLIENT, worker.peer))] = self.now + duration_ns
            case "drain":
                self.drain(worker)
            case "lapse":
                self.lapse(worker)
            case "unable":
                worker.post(FunctionsUnavailable(frozenset("f"), "no child"))
                worker.after(duration_ns, worker.post, FunctionsUnavailable(frozenset(), ""))
            case "join":
                Worker(self)
            case _:
                self.noise[fault] = self.now + duration_ns


def fleet_with_faults(seed: int) -> Fleet:
    """Return a small fleet whose job has not started. Its first worker never fails, so the job can finish."""
    rng = Random(seed)
    load = Load(
        messages_per_worker=rng.choice([1, 3, 5]),
        mean_s=rng.choice([1, 5, 9]),
        slots=rng.choice([0, 1, 1, 2]),
        window_per_worker=rng.choice([None, None, 1.5]),
        at_most_once=rng.random() < 0.15,
        failure_rate=rng.choice([0, 0, 0.2]),
    )
    fleet = Fleet(rng.randint(2, 8), load, seed)
    fleet.is_cut_noticed = rng.random() < 0.5
    faults, span_s = rng.sample(FAULTS, 4), load.mean_s * load.messages_per_worker
    for _ in range(rng.randint(1, 8)):
        fault = rng.choice(faults), rng.choice(fleet.workers[1:]), round(rng.uniform(0.2, 15) * NS)
        fleet.at(fleet.now + round(rng.random() ** 2 * span_s * NS), fleet.inject, *fault)
    return fleet


class Worker(Process):
    def __init__(self, fleet: Fleet) -> None:
        self.fleet, self.slots = fleet, fleet.load.slots
        self.queue: list[tuple[int, int]] = []
        """The invocation and sequence number of each message that has not started."""
        self.started_at: dict[tuple[int, int], int] = {}
        record = instance_of("one", len(fleet.processes), functions=("f",))
        node = ServerNode(peer=record.peer, server="one", functions=("f",), slots={"f": self.slots}, now=fleet.now)
        super().__init__(fleet, record.peer, node)
        fleet.register(self, replace(record, slots=(self.slots,)))

    def perform(self, effect: Effect) -> None:
        match effect:
            case Invoke(invoke_id, batch):
                self.queue += [(invoke_id, sequence) for sequence in batch.sequences]
                self.start_calls()
            case Withdraw(invoke_id, keep, if_blocked):
                if if_blocked and all(at > self.fleet.now - 100 * MS for at in self.started_at.values()):
                    return
                for call in [call for call in (*self.started_at, *self.queue) if call[0] == invoke_id][keep:]:
                    if call in self.queue:
                        self.queue.remove(call)
                        self.after(0, self.post, Finished(invoke_id, [call[1]], [b""], [Status.BUSY]))

    def start_calls(self) -> None:
        while self.queue and not 0 < self.slots <= len(self.started_at):
            invoke_id, sequence = self.queue.pop(0)
            self.started_at[invoke_id, sequence] = self.fleet.now
            self.fleet.starts.append((sequence, self.fleet.now, self.peer))
            self.after(self.fleet.durations_ns[sequence], self.finish, invoke_id, sequence)

    def finish(self, invoke_id: int, sequence: int) -> None:
        del self.started_at[invoke_id, sequence]
        if sequence in self.fleet.failing:
            self.post(
                Finished(invoke_id, [sequence], [Failure("HANDLER_RAISED", "ValueError", "bad")], [Status.FAILED])
            )
        else:
            self.post(Finished(invoke_id, [sequence], [b""], None))
        self.start_calls()


class JobClient(Process):
    def __init__(self, fleet: Fleet, window: int) -> None:
        super().__init__(fleet, CLIENT, ClientNode(peer=CLIENT, incarnation=7, table_codec=TABLE_CODEC))
        self.fleet, self.unread, self.has_ended = fleet, len(fleet.durations_ns), False
        spec = JobSpec(route=FIRST, window=window, window_bytes=1 << 30, at_most_once=fleet.load.at_most_once)
        self.after(0, self.post, Opened(1, spec))

    def perform(self, effect: Effect) -> None:
        match effect:
            case Demand(_, count) if self.unread:
                count = min(count, self.unread)
                self.unread -= count
                self.after(0, self.post, Offered(1, [b"x"] * count))
                if not self.unread:
                    self.after(0, self.post, SourceEnded(1))
            case Deliver(_, sequences, _, statuses):
                statuses = statuses or [Status.OK] * len(sequences)
                for sequence, status in zip(sequences, statuses, strict=True):
                    self.fleet.ends[sequence] = self.fleet.now, status
                self.after(0, self.post, Consumed(1, len(sequences), statuses.count(Status.OK), 0))
            case Ended():
                self.has_ended = True
