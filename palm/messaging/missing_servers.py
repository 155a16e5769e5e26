"""Builds the warning and the error that a client reports when a server that it needs does not appear in the
registry.
"""

from __future__ import annotations

from contextlib import suppress

from palm.errors import NoSuchServer, PalmError, did_you_mean
from palm.messaging.steps import EngineHandle, Steps, Wake
from palm.runtime.client.engine import ClientEngine

WAIT_WARNING_S = 5.0
"""How long a client waits for a missing server before it logs a warning. The warning may say, for example, that the
server's name could be misspelled.
"""
WARNING_INTERVAL_S = 10.0
"""Minimum interval between warnings about the same missing servers."""

LIST_SERVERS_TIMEOUT_S = 2.0
"""How long the client waits for the list of existing servers, which it includes in the error about a missing server.
This wait is short because the caller's own timeout has already passed.
"""


class MissingServerReporter:
    """Tells the user of one client which servers are missing, and suggests similar names that are registered."""

    def __init__(self, handle: EngineHandle) -> None:
        self._handle = handle
        self._warned_at_s: dict[tuple[str, ...], float] = {}
        """The time of the last warning about each set of missing servers. These times are used to rate-limit the
        warnings when thousands of jobs wait for the same server.
        """

    def warn(self, wake: Wake, engine: ClientEngine, job_number: int, remaining_s: float) -> Steps[None]:
        """Log a warning that names the missing servers that the job is waiting for."""
        if self._handle.world.warn is None:
            return
        missing = yield from self._handle.call_on_io_thread(wake, lambda: engine.node.missing_servers(job_number))
        names, now_s = tuple(missing), engine.host.now() / 1e9
        self._warned_at_s = {
            names: at_s for names, at_s in self._warned_at_s.items() if now_s - at_s < WARNING_INTERVAL_S
        }
        if missing and names not in self._warned_at_s:
            self._warned_at_s[names] = now_s
            error = yield from self.build_error(wake, engine, missing, WAIT_WARNING_S)
            self._handle.world.warn(f"waiting for {remaining_s:.0f} s more: {error}")

    def find_missing(self, wake: Wake, engine: ClientEngine, job_number: int, waited_s: float) -> Steps[list[str]]:
        """Return the job's servers that have no live instance.

        A short timeout can pass before the client has first read a server's instances. In that case, ask the registry
        whether the server exists.
        """
        is_listed = yield from self._handle.call_on_io_thread(
            wake, lambda: {name: engine.directory.is_listed(name) for name in engine.node.missing_servers(job_number)}
        )
        registered: set[str] = set()
        if waited_s < LIST_SERVERS_TIMEOUT_S and not all(is_listed.values()):
            with suppress(PalmError):  # `build_error` reports it
                registered = yield from self._registered_servers(wake)
        return [name for name in is_listed if is_listed[name] or name not in registered]

    def _registered_servers(self, wake: Wake) -> Steps[set[str]]:
        instances = yield from self._handle.await_on_io_thread(wake, ClientEngine.instances, LIST_SERVERS_TIMEOUT_S)
        return {instance.server for instance in instances}

    def build_error(self, wake: Wake, engine: ClientEngine, missing: list[str], waited_s: float) -> Steps[PalmError]:
        """Build the error for servers that did not appear. The message lists the existing servers and suggests
        similar names.
        """
        unlisted = [name for name in missing if not engine.directory.is_listed(name)]
        try:
            servers = yield from self._registered_servers(wake)
        except PalmError as error:
            if unlisted:
                return _lookup_failed(unlisted, waited_s, str(error))
            return NoSuchServer(f"no live instance of server {', '.join(missing)} after {waited_s:g} s; {error}")
        if unlisted == missing and servers.issuperset(missing):
            return _lookup_failed(unlisted, waited_s, "the registry answered too late, so try again")
        # A missing server can still be in the registry, if the client has found it unusable.
        registered = sorted(servers - set(missing))
        names = ", ".join(repr(name) + did_you_mean(name, registered) for name in missing)
        hint = f"registered servers: {', '.join(registered)}" if registered else "no server is registered"
        return NoSuchServer(
            f"no live instance of server {names} after {waited_s:g} s; {hint} "
            "(start it with `palm run`, and check --etcd and --namespace on both sides)"
        )


def _lookup_failed(servers: list[str], waited_s: float, reason: str) -> NoSuchServer:
    """Build the error for servers that may well be running, because the client has never read their instances."""
    return NoSuchServer(f"could not look up server {', '.join(map(repr, servers))} within {waited_s:g} s; {reason}")
