"""Finds the instances that have left the registry without draining, and whose server has not made up for them.

Polls show how many instances a server had. A drain can begin and end between two of them, so a watch collects those.
"""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple, Sequence

from palm.core.message import Instance, Peer
from palm.ports.host import Host
from palm.runtime.client.survey import InstanceStatus
from palm.runtime.registry.mirror import Mirror
from palm.wire.record import decode_instance, instances_prefix

REMEMBER_NS = 900_000_000_000
"""How long a vanished instance is listed. It may have been stopped on purpose."""


class Vanished(NamedTuple):
    """An instance that was missed `ago_s` seconds ago. While it was alive, its server had `had` instances."""

    instance: Instance
    had: int
    ago_s: float


class _Seen(NamedTuple):
    instance: Instance
    had: int


class VanishedInstances:
    def __init__(self, host: Host, cluster: str) -> None:
        self._host = host
        self._seen: dict[Peer, _Seen] = {}
        """The instances of the last poll, and those that have vanished."""
        self._missed_at: dict[Peer, int] = {}
        self._drained_at: dict[Peer, int] = {}
        self._mirror = Mirror(host, instances_prefix(cluster), self._on_record)
        self._is_watching = False

    def watch(self) -> None:
        """Start watching for drains, unless that has been done. Call this before each poll."""
        if not self._is_watching:
            self._is_watching = True
            self._mirror.start_soon(lambda: None)

    def update(self, statuses: Sequence[InstanceStatus], *, is_complete: bool) -> list[Vanished]:
        """Take a poll, which `is_complete` if the registry has listed its instances, and return the vanished ones."""
        now, present = self._host.wall(), {status.instance.peer for status in statuses}
        self._drained_at |= {status.instance.peer: now for status in statuses if _is_draining(status)}
        serving = [status.instance for status in statuses if _has_answered(status) and not _is_draining(status)]
        counts = Counter(instance.server for instance in serving)
        for status in statuses:
            instance = status.instance
            self._missed_at.pop(instance.peer, None)  # it had only lost its lease
            # A dead instance stays registered for some seconds, in which its replacement must not raise `had`.
            if _has_answered(status):
                self._seen[instance.peer] = _Seen(instance, counts[instance.server])
            elif instance.peer not in self._seen:
                siblings = (other for other in serving if other.server == instance.server)
                older = sum(other.started_ms <= instance.started_ms for other in siblings)
                self._seen[instance.peer] = _Seen(instance, older + 1)
        if is_complete:
            self._missed_at |= {peer: now for peer in self._seen if peer not in present and peer not in self._missed_at}
        self._forget(counts, now)
        return [Vanished(*self._seen[peer], (now - at) / 1e9) for peer, at in self._missed_at.items()]

    async def aclose(self) -> None:
        await self._mirror.aclose()

    def _forget(self, counts: Counter[str], now: int) -> None:
        """Forget the missed instances that have drained, left long ago, or whose server has as many again."""
        for peer, missed_at in list(self._missed_at.items()):
            if peer in self._drained_at or now - missed_at > REMEMBER_NS:
                del self._missed_at[peer], self._seen[peer]
        missed = [self._seen[peer] for peer in self._missed_at]
        short_servers = {seen.instance.server for seen in missed if counts[seen.instance.server] < seen.had}
        for instance, _ in missed:
            if instance.server not in short_servers:
                del self._missed_at[instance.peer], self._seen[instance.peer]
        self._drained_at = {
            peer: at for peer, at in self._drained_at.items() if peer in self._seen or now - at < REMEMBER_NS
        }

    def _on_record(self, key: str, value: bytes | None) -> None:
        instance = None if value is None else decode_instance(key, value)
        if instance is not None and instance.draining:
            self._drained_at[instance.peer] = self._host.wall()


def _has_answered(status: InstanceStatus) -> bool:
    """Whether the instance has answered during this poll. Its `pong` may be from before its death."""
    return status.rate is not None


def _is_draining(status: InstanceStatus) -> bool:
    return status.instance.draining or status.state == "draining"
