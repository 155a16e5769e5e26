"""A hand-driven butterfly instance for testing its node."""

from __future__ import annotations

from palm.core.effect import Invoke, Send
from palm.core.event import BatchReceived, ControlReceived, Elected, InstanceUp
from palm.core.kinds import ScatterPolicy
from palm.core.message import (
    Header,
    Instance,
    Peer,
    Pull,
    Role,
)
from palm.core.parallel.butterfly import ButterflyNode
from palm.testing.harness import NS, Harness
from tests.core.invocations import finished
from tests.core.nodes import BEGIN, CLIENT, FIRST, JOB, batch_of, hello_to, instance_of, peer_of, upper

ME, LEADER, WORKER = peer_of("one", 0), peer_of("one", 1), peer_of("one", 2)
PLAIN = Header(JOB, FIRST, 0)
RESULT = PLAIN.at_stage(1)


class ButterflyHarness(Harness):
    """A `ButterflyNode` of server `one`, with the client connected."""

    node: ButterflyNode

    def __init__(self, scatter: ScatterPolicy | None = None) -> None:
        functions = "f", "g"
        node = ButterflyNode(peer=ME, server="one", functions=functions, scatter=scatter, now=BEGIN)
        super().__init__(node, now=BEGIN)
        self.post(ControlReceived(CLIENT, hello_to(ME)))

    def elect(self, term: int = 5, seconds: float = 1_000) -> None:
        self.post(Elected(term, self.now + round(seconds * NS)))

    def sibling(self, peer: Peer, role: Role = "worker", term: int = 0) -> Instance:
        index = (ME, LEADER, WORKER).index(peer)
        sibling = instance_of("one", index, role=role, term=term)
        self.post(InstanceUp(sibling))
        return sibling

    def add_worker(self, credit: int = 2, term: int = 5) -> None:
        """Add a worker that asks for messages."""
        self.sibling(WORKER)
        self.post(ControlReceived(WORKER, hello_to(ME, server="one")), ControlReceived(WORKER, Pull(term, credit)))

    def receive(self, *sequences: int, header: Header = PLAIN, peer: Peer = CLIENT) -> None:
        self.post(BatchReceived(peer, batch_of(*sequences, header=header)))

    def run(self) -> None:
        """Finish all outstanding invocations."""
        for invoke in self.of(Invoke):
            self.post(finished(invoke, upper))

    def leader_worker_batches(self) -> list[tuple[Peer, int, int, list[int]]]:
        return [
            (send.peer, send.batch.header.direction, send.batch.header.term, send.batch.sequences)
            for send in self.of(Send)
            if send.batch.header.direction
        ]

    def answers(self) -> list[tuple[int, int]]:
        """Return the sequence number and status of each answer sent to the client."""
        return [(item.sequence, item.status) for item in self.sent_to(CLIENT)]
