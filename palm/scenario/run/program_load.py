"""Runs one of a scenario's client programs, and restarts it after a crash, as a supervisor would."""

from __future__ import annotations

from palm import errors
from palm.client.client import Client
from palm.scenario import fakes
from palm.scenario.programs import ProgramBlock
from palm.scenario.run.failed_starts import with_cause_of_absence
from palm.scenario.user_code import program_of
from palm.search.judge import is_timeout
from palm.sim.cluster import Cluster
from palm.sim.history import ProgramEnd
from palm.sim.kernel import NANOSECONDS
from palm.sim.portal import SimWorld
from palm.sim.timeline.functions import causes
from palm.sim.user_code.user_files import describe_error

RESTART_AFTER_NS = NANOSECONDS


class ProgramLoad:
    def __init__(self, block: ProgramBlock, cluster: Cluster) -> None:
        self.block = block
        self.client = SimWorld(cluster, block.id, block.host)
        self.has_ended = False
        self._cluster = cluster
        self._kernel = cluster.world.kernel
        self._main = program_of(block.id, block.run)
        self._starts = 0
        self._error = ""
        self.error_kind = ""
        """The result of `_kind_of` for the exception that has ended the program for good, if any."""
        self.client.on_kill.append(self._restart)
        self._kernel.call_at(block.start_ns, self._start)

    @property
    def end(self) -> ProgramEnd:
        return ProgramEnd(self.has_ended, self._starts, self._error)

    @property
    def crash(self) -> str:
        """A description if the program is stuck, or has raised anything but a failed assertion. Otherwise empty."""
        if self._error and self.error_kind != "assertion":
            return f"program {self.block.id} raised {self._error}"
        return "" if self.has_ended else f"program {self.block.id} did not end"

    def _restart(self) -> None:
        if not self.has_ended:
            self._kernel.call_at(self._kernel.now + RESTART_AFTER_NS, self._start)

    def _start(self) -> None:
        fakes.on_program_start(self.block.id, self._starts, self.client.program)
        self._starts += 1
        self.client.program.state.entry_points = (self._main,)
        self.client.spawn("main", self._run)

    def _run(self) -> None:
        client, is_final, self._error = Client(world=self.client, journal=""), True, ""
        try:
            self._main(client)
        except Exception as error:  # reported by the check `program`
            self._error = describe_error(error, self.block.run.file)
            if isinstance(error, errors.NoSuchServer):
                self._error = with_cause_of_absence(self._error, self._cluster, self._cluster.instances)
            is_final = not _is_outage(error)
            self.error_kind = _kind_of(error) if is_final else ""
        client.close()
        self.has_ended = is_final
        self.client.kill()  # the process exits


def _kind_of(error: Exception) -> str:
    if isinstance(error, AssertionError):
        return "assertion"
    if isinstance(error, errors.MessageFailed):
        return "failed message"
    return "timeout" if is_timeout(causes(error)) else "other"


def _is_outage(error: Exception) -> bool:
    if isinstance(error, errors.JournalError):
        return error.reason in ("unavailable", "full")
    return isinstance(error, errors.RegistryError | errors.NoSuchServer | errors.WaitTimeout)
