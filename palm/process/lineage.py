"""Carries the cluster's security state from the workers of a `palm run` to the workers that follow them.

A secure process stays secure when the registry loses its data. A new worker would find no record there, and so would
start without roles.
"""

from __future__ import annotations

from palm.process.channel import Inheritance, SecuritySeen, supervisor_channel
from palm.wire.secure_record import SeenState


class Lineage:
    """The state that a process collects from its predecessors, instance and children, and passes to new children."""

    def __init__(self, inherited: Inheritance = Inheritance()) -> None:
        self.security = inherited.security
        self.is_replacement = inherited.is_replacement

    @classmethod
    def from_supervisor(cls) -> Lineage:
        """Ask this process's supervisor, if it has one. Blocks until it answers."""
        supervisor = supervisor_channel()
        return cls() if supervisor is None else cls(supervisor.ask_for_inheritance())

    def record(self, security: SeenState) -> None:
        """Remember the latest state, here and in this process's own supervisor."""
        if security != self.security:
            self.security = security
            if (supervisor := supervisor_channel()) is not None:
                supervisor.send(SecuritySeen(security))

    def inheritance(self, *, is_replacement: bool) -> Inheritance:
        return Inheritance(self.security, is_replacement or self.is_replacement)
