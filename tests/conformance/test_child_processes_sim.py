"""Functions in child processes, in the simulator."""

from __future__ import annotations

import json
import os

import pytest

import palm
from palm.testing.simulate import simulate
from tests.conformance.child_processes import CHECKS, Check
from tests.support import child_process_servers


@pytest.mark.conformance
@pytest.mark.parametrize("check", CHECKS, ids=lambda check: check.__name__)
def test_child_processes_in_the_simulator(check: Check) -> None:
    """Each check passes and leaks nothing."""
    with simulate(child_process_servers.Offloaded, name="offloaded", seed=5) as sim:
        sim.serve(child_process_servers.Parallel, name="parallel", instances=2, service_s=0.001)
        check(sim.client(timeout=60))


@pytest.mark.conformance
def test_lone_butterfly_instance_runs_work_in_a_child() -> None:
    """This holds from the first message, and each call is visible to recordings and scenario checks."""
    with simulate(child_process_servers.Parallel, name="parallel", seed=5) as sim:
        assert sim.client(timeout=60).call("parallel.dies", b"x") == b"x"
        assert [one.server for one in sim.cluster.recorder.entries if one.kind.value == "handling"] == ["parallel"]


@pytest.mark.conformance
def test_on_term_with_process_option_runs_in_a_child() -> None:
    """The hook's log lines and exceptions appear in the instance's log."""

    class Leads(child_process_servers.Offloaded):
        @palm.function(process=True)
        def on_term(self, term: int) -> None:
            self.log.warning("term %d in %d", term, os.getpid())
            raise ValueError("no model")

    with simulate(Leads, name="leads", seed=5) as sim:
        client = sim.client(timeout=60)
        in_parent = client.call("leads.in_parent", b"").split()[0].decode()
        sim.run(1)
        logged, *_, raised = json.loads(client.call("leads._log_query", b'{"level": "WARNING"}'))
        assert " term " in logged["text"] and not logged["text"].endswith(f" {in_parent}")
        assert raised["text"].startswith("on_term raised: ValueError: no model")
