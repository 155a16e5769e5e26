"""Sends answers on: to an instance of the next server or to the client, or keeps them until one of these can be
reached.

Answers that did not reach an instance go to another one. All messages of a job go to the same instance of a sink.
"""

from __future__ import annotations

from typing import Callable, Iterable

from palm.core.delivery.dedup import DedupTable
from palm.core.delivery.joins import sink_instance_for
from palm.core.effect import Effect, Follow, Send, SendControl
from palm.core.event import Bounced, InstanceDown, InstanceUp, Yielded
from palm.core.kinds import kind_named
from palm.core.message import Batch, Control, Header, Instance, JobId, Peer, Pong
from palm.core.peers.callers import Callers
from palm.core.peers.links import Link, Links
from palm.core.server.in_flight import open_to_all
from palm.core.server.pending_sends import PendingSends, Where

MOST_EXPECTED = 64
"""An instance that follows as many servers finds others when it has something for them: callers may name any."""


class Forwarder:
    """`memory_behind` finds the memory of the stage that gave the answers under a header; None where the job is
    forgotten."""

    def __init__(
        self, links: Links, callers: Callers, memory_behind: Callable[[Header], DedupTable | None], max_in_flight: int
    ) -> None:
        self._links = links
        self._callers = callers
        self._memory_behind = memory_behind
        self._pending = PendingSends(max_in_flight)
        """Answers that cannot be sent yet."""
        self._full: set[Peer] = set()
        """Linked callers that do not read what they were sent. Each gets more once it is heard again."""
        self._max_in_flight = max_in_flight
        """The limit of this instance. Other instances are expected to have the same."""
        self._followed: set[str] = set()
        """Servers whose instances the registry reports."""
        # Servers all of whose instances were heard of: before that, nobody knows where a job's messages are to meet.
        self._listed: set[str] = set()
        self._sent_since_pong: dict[Peer, int] = {}
        """By instance: messages sent to it since it last said how many it has."""

    @property
    def deadline(self) -> int | None:
        return self._links.deadline

    @property
    def waiting(self) -> int:
        """How many answers wait to be sent."""
        return self._pending.count

    def held_back(self, job: JobId) -> set[int]:
        """The messages of the job whose results wait for an instance of the next server."""
        return self._pending.sequences_of(job)

    def may_end(self, now: int) -> bool:
        """Whether this instance may end: nothing waits that would be lost with it. Answers for clients that have gone
        away do not count, unless they are of messages that must not run twice."""
        return not self._pending.count_but(
            lambda where, batch: self._callers.is_away(Peer(where), now) and not batch.header.at_most_once
        )

    def follows(self, server: str) -> bool:
        return server in self._followed

    def link(self, peer: Peer) -> Link | None:
        return self._links.get(peer)

    def silenced_by(self, instance: Instance) -> list[Peer]:
        return [link.instance.peer for link in self._links.silenced_by(instance)]

    # -- answers out --------------------------------------------------------------------------------------------------

    def to_client(self, batch: Batch, now: int) -> list[Effect]:
        client = batch.header.job.client
        return [Send(client, batch)] if self._reads(client) else self._park(client, batch, now)

    def tell_early(self, event: Yielded) -> list[Effect]:
        """Nothing of this waits for a client that cannot have it now: the answer has it, too."""
        return [SendControl(event.client, event.results)] if self._reads(event.client) else []

    def _reads(self, client: Peer) -> bool:
        return client in self._callers and client not in self._full

    def to_next(self, memory: DedupTable, batch: Batch, before: Peer | None, now: int) -> list[Effect]:
        """Send the batch to an instance of the next server: to `before`, where it went last time, if that is usable."""
        server, function = batch.header.target
        links = self._links.of(server)
        if any(kind_named(link.instance.kind).meets for link in links.values()):
            return self._to_sink(memory, batch, links, now)
        peer = (
            before
            if before is not None and before in links and links[before].usable and not links[before].is_unable(function)
            else self._choose(links, function)
        )
        if peer is None:
            return self._follow(server) + self._park(server, batch, now)
        if before is not None:
            memory.note_sent_before(batch.sequences, before)
        return self._sent(memory, batch, peer)

    def _sent(self, memory: DedupTable, batch: Batch, peer: Peer) -> list[Effect]:
        (memory.note_parts_sent if batch.header.parts else memory.note_sent)(batch.sequences, peer)
        self._sent_since_pong[peer] = self._sent_since_pong.get(peer, 0) + len(batch)
        return [Send(peer, batch)]

    def _to_sink(self, memory: DedupTable, batch: Batch, links: dict[Peer, Link], now: int) -> list[Effect]:
        """All messages of a job go to one instance of a sink. While that is silent, they wait until it is heard again,
        or gone."""
        server, function = batch.header.target
        link = sink_instance_for(batch.header.job, links.values(), function)
        if link is None or server not in self._listed or not link.usable:
            return self._follow(server) + self._park(server, batch, now)
        return self._sent(memory, batch, link.instance.peer)

    def _choose(self, links: dict[Peer, Link], function: str) -> Peer | None:
        """The usable instance with the fewest messages, by its last status and what was sent since, and of those
        that can run them. Of equal ones, the first."""
        best: Peer | None = None
        least = False, 0
        for peer, link in links.items():
            if link.usable and link.instance.has(function):
                load = link.is_unable(function), self._load(link)
                if best is None or load < least:
                    best, least = peer, load
        return best

    def _load(self, link: Link) -> int:
        sent = self._sent_since_pong.get(link.instance.peer, 0)
        return sent + (link.pong.in_flight if link.pong is not None else 0)

    def has_room(self, header: Header, count: int) -> bool:
        """Whether the next server is expected to take `count` more messages, and not to refuse them."""
        if header.is_result:
            return True
        stage = header.target
        links = self._links.of(stage.server).values()
        usable = [link for link in links if link.usable and link.instance.has(stage.function)]
        least = min(map(self._load, usable), default=self._pending.count)
        return not least or least + count <= open_to_all(self._max_in_flight)

    def ask(self, server: str, now: int) -> list[Effect]:
        """Ask the instances of the server how many messages they have."""
        return [self._links.ping(link, now) for link in self._links.of(server).values() if link.usable]

    def expect(self, servers: Iterable[str]) -> list[Effect]:
        """Find these servers before they are needed: the registry may be away then."""
        return [effect for server in servers if len(self._followed) < MOST_EXPECTED for effect in self._follow(server)]

    def _follow(self, server: str) -> list[Effect]:
        if server in self._followed:
            return []
        self._followed.add(server)
        return [Follow(server)]

    # -- what waits ---------------------------------------------------------------------------------------------------

    def _park(self, where: Where, batch: Batch, now: int) -> list[Effect]:
        self._pending.put(where, batch, now)
        if batch.header.is_result:
            self._callers.known_by_jobs(Peer(where), now)
        return []

    def unpark(self, where: Where, now: int) -> list[Effect]:
        """Send the answers that waited for this server or client."""
        self._full.discard(Peer(where))
        effects: list[Effect] = []
        for batch in self._pending.take(where, now):
            if batch.header.is_result:
                effects += self.to_client(batch, now)
            else:
                memory = self._memory_behind(batch.header)
                if memory is not None:
                    effects += self.to_next(memory, batch, None, now)
        return effects

    def has_enough(self, client: Peer) -> bool:
        """Whether so much waits for the client that no more of its messages should run."""
        return self._pending.has_many_bytes(client)

    def caller_spoke(self, caller: Peer, now: int) -> list[Effect]:
        """The caller was heard, so it may have read something: send it more."""
        return self.unpark(caller, now) if caller in self._full else []

    def drop(self, client: Peer) -> None:
        self._full.discard(client)
        self._pending.drop(client)

    def forget(self, job: JobId) -> None:
        self._pending.forget(job)

    # -- who is there -------------------------------------------------------------------------------------------------

    def tick(self, now: int) -> list[Effect]:
        for caller in [caller for caller in self._full if self._callers.is_quiet(caller, now)]:
            self._callers.lost(caller, now)
        return self._links.tick(now, waits_for=lambda leader: leader.server in self._pending)

    def heard(self, peer: Peer, control: Control, now: int) -> list[Effect]:
        """A dialed instance sent something. If it was silent before, answers that waited for its server are sent
        now."""
        if isinstance(control, Pong):
            self._sent_since_pong.pop(peer, None)
        woken = self._links.heard(peer, now)
        effects = self._links.told(peer, control)
        link = self._links.get(peer)
        return effects + self.unpark(link.instance.server, now) if woken and link is not None else effects

    def listed(self, server: str, now: int) -> list[Effect]:
        self._listed.add(server)
        return self.unpark(server, now)

    def instance_up(self, event: InstanceUp, now: int) -> list[Effect]:
        instance = event.instance
        return self._links.add(instance, now) + self.unpark(instance.server, now)

    def instance_down(self, event: InstanceDown, now: int) -> list[Effect]:
        self._sent_since_pong.pop(event.peer, None)
        return [*self._links.remove(event.peer, event.server), *self.unpark(event.server, now)]

    def bounced(self, event: Bounced, now: int) -> list[Effect]:
        """The batch did not leave this process. Answers for a client wait for its link, or until it reads. Answers for
        a server go to another instance, unless an earlier copy may have reached this one and killed it: then the client
        decides whether to send the message again."""
        batch, peer = event.batch, event.peer
        if batch.header.is_result:
            if event.reason == "full" and peer in self._callers:
                self._full.add(peer)
            else:
                self._callers.lost(peer, now)
            return self._park(peer, batch, now)
        link = self._links.get(peer)
        if link is not None:
            link.suspected = True
        memory = self._memory_behind(batch.header)
        if memory is None or memory.may_have_had(batch.sequences, peer):
            return []
        memory.note_unsent(batch.sequences, peer)
        return self.to_next(memory, batch, None, now)
