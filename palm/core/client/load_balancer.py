"""Chooses the instance that gets each waiting message of a job: of those that can take it, the one with the fewest
messages.

A message that an instance had when it died may have killed it. Each instance has at most a few such suspects at a time,
or one that two instances died with: see `palm.core.delivery.quarantine`. This file does not know why a message waits,
nor what becomes of it.
"""

from __future__ import annotations

from typing import Callable, Sequence

from palm.core.client.jobs import JobState, Waiting
from palm.core.delivery.joins import sink_instance_for
from palm.core.delivery.quarantine import MAX_SUSPECTS
from palm.core.effect import Effect, Send
from palm.core.kinds import kind_named
from palm.core.message import Batch, Peer, Status
from palm.core.peers.links import AHEAD_BYTES, Link, Links
from palm.core.route import Route, Stage
from palm.core.store_data.protocol import FUNCTION as STORE


class LoadBalancer:
    """`end` ends messages of a job without an answer."""

    def __init__(self, links: Links, end: Callable[[JobState, Sequence[int], Status], list[Effect]]) -> None:
        self._links = links
        self._end = end
        # By instance: its suspects, by their job's number and their sequence. True: it is to be the only one.
        self._quarantine: dict[Peer, dict[tuple[int, int], bool]] = {}
        # Jobs with messages that wait for others to arrive, by number.
        self._held_back: dict[int, JobState] = {}
        # Jobs that wait until somebody has room for more, by number, the next one first; one line for each route, and
        # where all of a job go to one instance, for each of those.
        self._lines: dict[tuple[Route, Link | None], dict[int, JobState]] = {}

    def arrived(self, now: int) -> list[Effect]:
        """A peer has confirmed what arrived: send the messages that waited for that."""
        held_back, self._held_back = self._held_back, {}
        return [effect for job in held_back.values() for effect in self.dispatch(job, now)]

    def next_in_line(self, now: int) -> JobState | None:
        """The next job that waited for room, if there is room now. Call `dispatch` with `has_turn` for it."""
        for key, line in self._lines.items():
            number, job = next(iter(line.items()))
            if any(link.allowance(job.route).has_turn(now) for link in _ready_links(self._takers_of(job)[0])):
                del line[number]
                if not line:
                    del self._lines[key]
                return job
        return None

    def dispatch(self, job: JobState, now: int, *, has_turn: bool = False) -> list[Effect]:
        """Send the waiting messages of the job, as far as instances have room. Other jobs that wait for the same
        instances go first, unless the job `has_turn`."""
        if job.resume_at is not None:
            if now < job.resume_at:
                return []
            job.resume_at = None
        if not job.waiting and not job.suspects and not job.quarantine:
            return []
        links, meeting = self._takers_of(job)
        if not links:
            return []
        self._held_back.pop(job.id.number, None)
        key = job.route, meeting
        must_wait = key in self._lines and not has_turn
        effects: list[Effect] = []
        while job.waiting:
            group = job.waiting.popleft()
            sequences = job.open_messages.present(group.sequences)
            if job.deaths:
                sequences = list(filter(job.waits, sequences))
            if not sequences:
                continue
            if group.before is not None and group.before in links:
                effects.append(self._depart(job, group, sequences, group.before, now))
                continue
            if group.pinned:
                effects += self._end(job, sequences, Status.UNKNOWN_FATE)
                continue
            if job.deaths:
                suspects = list(filter(job.is_suspect, sequences))
                self._release(job, suspects)
                for sequence in suspects:
                    job.suspect(sequence, group.attempt, group.expires)
                sequences = [sequence for sequence in sequences if not job.is_suspect(sequence)]
            left = sequences if must_wait else self._depart_as_fits(job, group, sequences, links, now, effects)
            if left:
                job.waiting.appendleft(Waiting(left, group.attempt, group.expires))
                if job.id.number not in self._held_back:
                    self._lines.setdefault(key, {})[job.id.number] = job
                break
        effects += self._dispatch_suspects(job, links, now)
        in_order = self._links.keep_order(job.route)
        while job.quarantine and (lost := job.quarantine.next(job.open_messages, in_order=in_order)) is not None:
            link = lost.before if lost.before in links else min(links, key=_outstanding)
            effects.append(self._depart(job, lost, lost.sequences, link, now))
        return effects

    def _depart_as_fits(
        self,
        job: JobState,
        group: Waiting,
        sequences: Sequence[int],
        links: list[Link],
        now: int,
        effects: list[Effect],
    ) -> Sequence[int]:
        """Spread the messages over the instances, each no more than it has room for. Large payloads are also bounded by
        what soon arrives. Returns the messages that must wait."""
        is_large = job.held_bytes > AHEAD_BYTES
        share, start = _share(sequences, links), 0
        are_meeting, links = _are_all_new(links), _ready_links(links)
        while start < len(sequences):
            free = [link for link in links if link.allowance(job.route).room(now)]
            if are_meeting:
                free = [link for link in free if not link.outstanding]
                if not free:
                    self._held_back[job.id.number] = job
            if is_large and free:
                size = len(job.open_messages.payload(sequences[start]))
                free = [
                    link for link in free if not link.ahead_bytes or link.ahead_bytes + size <= link.most_ahead_bytes
                ]
                if not free:
                    effects += [self._links.ping(link, now) for link in links if link.unpinged_bytes]
                    self._held_back[job.id.number] = job
            if not free:
                break
            link = min(free, key=_outstanding)
            some = sequences[start : start + min(share, link.allowance(job.route).room(now))]
            if is_large:
                some = self._soon_there(job, some, link)
            effects.append(self._depart(job, group, some, link, now))
            start += len(some)
            if is_large and link.unpinged_bytes >= link.most_ahead_bytes // 2:
                effects.append(self._links.ping(link, now))
        return sequences[start:]

    def _soon_there(self, job: JobState, sequences: Sequence[int], link: Link) -> Sequence[int]:
        """The first of these messages, and as many more as may be on their way to that instance with it."""
        size, room = 0, min(link.most_ahead_bytes // 2, link.most_ahead_bytes - link.ahead_bytes)
        for count, more in enumerate(map(len, job.open_messages.payloads(sequences))):
            if count and size + more > room:
                sequences = sequences[:count]
                break
            size += more
        link.sent_bytes += size
        return sequences

    def _takers_of(self, job: JobState) -> tuple[list[Link], Link | None]:
        """The instances that can take messages of the job now. Where all messages of a job must go to one instance,
        also that one."""
        stage = job.route[0]
        links = self._takers(stage)
        if stage.function == STORE or not any(kind_named(link.instance.kind).meets for link in links):
            return links, None
        meeting = sink_instance_for(job.id, self._links.of(stage.server).values(), stage.function)
        return [link for link in links if link is meeting], meeting

    def _takers(self, stage: Stage) -> list[Link]:
        """The instances that can take a message for that stage now. For a store this is its primary only, even while it
        drains."""
        links = self._links.of(stage.server).values()
        if stage.function == STORE:
            term = max((link.instance.term for link in links), default=0)
            return [link for link in links if term and link.instance.term == term and link.answers]
        usable = [link for link in links if link.usable and link.instance.has(stage.function)]
        return [link for link in usable if not link.is_unable(stage.function)] or usable

    def _dispatch_suspects(self, job: JobState, links: list[Link], now: int) -> list[Effect]:
        effects: list[Effect] = []
        while job.suspects:
            sequence = job.suspects[0].sequences[0]
            if not job.waits(sequence):
                job.suspects.popleft()
                continue
            alone = job.killed_again(sequence)
            free = [link for link in links if self._may_try(link, alone)]
            if not free:
                break
            link = min(free, key=lambda link: (len(self._quarantine.get(link.instance.peer, ())), link.stands_still))
            self._quarantine.setdefault(link.instance.peer, {})[job.id.number, sequence] = alone
            effects.append(self._depart(job, job.suspects.popleft(), [sequence], link, now))
        return effects

    def _may_try(self, link: Link, alone: bool) -> bool:
        """Whether the instance may get one more suspect."""
        has = self._quarantine.get(link.instance.peer)
        return not has or not (alone or len(has) >= MAX_SUSPECTS or any(has.values()))

    def _depart(self, job: JobState, group: Waiting, sequences: Sequence[int], link: Link, now: int) -> Send:
        job.depart(group, sequences, link, now)
        first = group.attempt == 1
        if not first:
            job.retries += len(sequences)
        batch = Batch(
            job.header,
            job.watermark,
            sequences if isinstance(sequences, range) else list(sequences),
            job.open_messages.payloads(sequences),
            None if group.expires is None else max(0, group.expires - now),
            None if first else [group.attempt] * len(sequences),
            None,
            job.deaths_of(sequences[0]) if job.deaths and len(sequences) == 1 else (),
        )
        return Send(link.instance.peer, batch)

    def take_back(self, link: Link, job: JobState) -> None:
        """Another instance replaced this silent leader: send it the messages that the leader had. Messages that must
        not run twice still wait for the silent leader's answer."""
        for flight in [] if job.at_most_once else [flight for flight in job.flights() if flight.link is link]:
            left = job.recall(flight)
            job.moved_from(link.instance.peer, left)
            job.waiting.append(Waiting(left, flight.attempt + 1, flight.expires))

    def free_instances(self, job: JobState) -> None:
        """Free the instances whose suspect has ended for the next one."""
        if self._quarantine:
            self._clear(job, lambda sequence: not job.is_suspect(sequence))

    def give_way(self, job: JobState, late: Sequence[int]) -> None:
        """A suspect may wait at an ordered sink for an earlier message, which waits here until an instance is free for
        the next suspect. If the answers to the `late` messages are overdue and an earlier suspect waits, free their
        instances."""
        if late and job.suspects and job.suspects[0].sequences[0] < late[0]:
            self._release(job, late)

    def _release(self, job: JobState, sequences: Sequence[int]) -> None:
        """These messages are no suspects of any instance any more."""
        self._clear(job, set(sequences).__contains__)

    def _clear(self, job: JobState, is_over: Callable[[int], bool]) -> None:
        for peer, has in list(self._quarantine.items()):
            left = {one: alone for one, alone in has.items() if one[0] != job.id.number or not is_over(one[1])}
            if left:
                self._quarantine[peer] = left
            else:
                del self._quarantine[peer]

    def forget(self, peer: Peer) -> None:
        """The instance is gone."""
        self._quarantine.pop(peer, None)


def _share(sequences: Sequence[int], links: list[Link]) -> int:
    return len(sequences) if len(links) == 1 else max(1, min(64, -(-len(sequences) // len(links))))


def _ready_links(links: list[Link]) -> list[Link]:
    """The instances that may get messages now. A record in the registry may be that of a dead instance, which shows
    only after seconds. So a new client gives each instance its share once it has heard from it, and from the next
    heartbeat on shares all messages among those that it has heard."""
    return list(filter(_has_spoken, links)) or ([] if _are_all_new(links) else links)


def _are_all_new(links: list[Link]) -> bool:
    return len(links) > 1 and all(link.is_new for link in links) and not all(map(_has_spoken, links))


def _has_spoken(link: Link) -> bool:
    return link.has_spoken


def _outstanding(link: Link) -> tuple[int, bool]:
    return link.outstanding, link.stands_still
