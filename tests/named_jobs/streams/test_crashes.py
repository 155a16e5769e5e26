"""A keyed stream with windows equals its serial computation, whatever is killed: in `explore` and on real processes."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from palm import NamedJobs
from palm.journal.urls import open_journal
from palm.testing import Simulation, explore
from scenarios.durable import stream
from scenarios.durable.stream import ROUTE, Click, Minutes, Users, clicks, observed, serial
from tests.support.cluster import START_S, Running, cluster, wait_until

COUNT = 1500
PROGRAM = f"""
import sys, time
from pathlib import Path
sys.path.insert(0, {str(Path(stream.__file__).parent)!r})
from stream import ROUTE, Paced, clicks
from palm import Client

class Gated(Paced):
    def read(self, position):
        return super().read(position) if (position or 0) < int(Path(sys.argv[2]).read_text() or 0) else []

with Client(sys.argv[-1], journal=sys.argv[1]) as client:
    client.run("clicks", Gated(clicks({COUNT}, users=40), 0.002), ROUTE, max_failures=None)
"""
"""A client whose source stays open and quiet at the position that the test writes to a file."""


@explore(pairs=False, faults=["kill", "lose-reply"], budget_s=60)
def test_every_kill_around_a_commit_or_a_call_leaves_exact_state_and_windows(sim: Simulation) -> None:
    sim.serve(Users, name="users")
    sim.serve(Minutes, name="minutes")
    events, client = [Click("ann", 1, 0), Click("ann", 100, 1), Click("ann", 2, 2)], sim.client()
    client.run("clicks", events, ROUTE, max_failures=None)
    assert observed(client, "clicks") == serial(events)


@pytest.mark.parametrize("kind", ["sqlite", pytest.param("postgresql", marks=pytest.mark.long)])
def test_kill_of_each_process_in_turn_and_two_clients_at_once(kind: str, tmp_path: Path, request) -> None:
    url = f"sqlite:///{tmp_path}/journal.db" if kind == "sqlite" else request.getfixturevalue("postgres_url")
    program, limit = tmp_path / "program.py", tmp_path / "limit"
    program.write_text(PROGRAM)
    limit.write_text("0")
    with cluster() as made, closing(open_journal(url)) as journal:
        jobs = NamedJobs(journal)

        def start_client() -> Running:
            return made.start(url, str(limit), script=str(program))

        def advance_to(count: int) -> None:
            """Return when about this many events have ended, while the following ones are in flight."""
            limit.write_text(str(count + 150))
            wait_until(
                lambda: any(job.ledger.sent - job.ledger.in_flight >= count for job in jobs.list()),
                START_S,
                lambda: client.output,
            )

        client = start_client()
        servers = {name: made.serve(script=f"{stream.__file__}:{name}") for name in ("Users", "Minutes")}
        advance_to(100)
        client.kill()
        client = start_client()
        for count, name in ((300, "Users"), (500, "Minutes")):
            advance_to(count)
            servers[name].kill()
            made.serve(script=f"{stream.__file__}:{name}")
        advance_to(700)
        assert made.registry is not None
        made.registry.kill()
        made.start_registry()
        advance_to(900)
        second = start_client()
        advance_to(1100)
        assert client.wait() == 1 and "JobTakenOver" in client.output
        limit.write_text(str(COUNT))
        assert second.wait() == 0, second.output
        assert observed(SimpleNamespace(named_jobs=jobs), "clicks") == serial(clicks(COUNT, users=40))
