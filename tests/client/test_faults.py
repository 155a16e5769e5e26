"""Jobs on real processes that are killed, frozen or drained. No result may be lost or duplicated."""

from __future__ import annotations

import os
import signal
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Literal

import pytest

from palm import Client, DeadLettered
from palm.core.ledger import Ledger
from palm.messaging.dead_letters.file_store import DeadLetterStore
from tests.support.cluster import Cluster, cluster

COUNT = 150
NUMBERS = [b"%d" % number for number in range(COUNT)]
WHOLE = Ledger(sent=COUNT, delivered=COUNT)


def job_through(real_cluster: Cluster, route: list[str], halfway: Callable[[], None]) -> tuple[Counter[bytes], Ledger]:
    """Run a job of NUMBERS, and call `halfway` once a third of the results have arrived."""
    received: Counter[bytes] = Counter()
    with Client(real_cluster.endpoint, timeout=60) as client:
        job = client.job(iter(NUMBERS), route)
        for index, result in enumerate(client.submit()):
            received[result] += 1
            if index == COUNT // 3:
                halfway()
    return received, job.ledger


@pytest.mark.parametrize("registry", ["embedded", "wheel"])
def test_one_of_two_instances_is_killed_in_mid_job(registry: Literal["embedded", "wheel"]) -> None:
    """SIGKILL: every message is delivered exactly once, and the ledger is exact."""
    with cluster(registry) as real_cluster:
        victim, _ = real_cluster.serve(), real_cluster.serve()
        received, ledger = job_through(real_cluster, ["letters.step"], victim.kill)
    assert received == Counter(NUMBERS) and ledger == WHOLE


def test_an_instance_of_the_second_stage_is_killed_in_mid_job() -> None:
    """Its messages are resent, and the first stage answers them from its deduplication table."""
    with cluster() as real_cluster:
        real_cluster.serve("--name", "first")
        victim, _ = real_cluster.serve("--name", "second"), real_cluster.serve("--name", "second")
        received, ledger = job_through(real_cluster, ["first.echo", "second.step"], victim.kill)
    assert received == Counter(NUMBERS) and ledger == WHOLE


def test_the_only_instance_is_killed_and_another_started() -> None:
    """The job waits for the new instance, and then continues."""
    with cluster() as real_cluster:
        victim = real_cluster.serve()

        def replace() -> None:
            victim.kill()
            real_cluster.serve()

        received, ledger = job_through(real_cluster, ["letters.step"], replace)
    assert received == Counter(NUMBERS) and ledger == WHOLE


def test_an_instance_is_frozen_and_wakes_up_again() -> None:
    """The freeze outlasts its lease, so its messages go to others and its late answers are dropped."""
    with cluster() as real_cluster:
        frozen, _ = real_cluster.serve(), real_cluster.serve()

        def freeze() -> None:
            os.kill(frozen.pid, signal.SIGSTOP)

        received, ledger = job_through(real_cluster, ["letters.step"], freeze)
        os.kill(frozen.pid, signal.SIGCONT)
        with Client(real_cluster.endpoint, timeout=60) as client:
            assert sorted(client.map(NUMBERS, "letters.echo")) == sorted(NUMBERS)
    assert received == Counter(NUMBERS) and ledger == WHOLE


def test_rolling_upgrade_during_a_job() -> None:
    """One instance starts and another drains, with no effect on the results."""
    with cluster() as real_cluster:
        old = real_cluster.serve()

        def upgrade() -> None:
            real_cluster.serve()
            old.interrupt()

        received, ledger = job_through(real_cluster, ["letters.step"], upgrade)
        assert old.wait() == 0
    assert received == Counter(NUMBERS) and ledger == WHOLE


def test_registry_outage_does_not_stop_a_job() -> None:
    """A running job does not need the registry."""
    with cluster() as real_cluster:
        real_cluster.serve()
        assert real_cluster.registry is not None
        received, ledger = job_through(real_cluster, ["letters.step"], real_cluster.registry.kill)
    assert received == Counter(NUMBERS) and ledger == WHOLE


def test_poison_message_is_dead_lettered(tmp_path: Path) -> None:
    """The caller is told after three crashes."""
    with cluster() as real_cluster:
        for _ in range(4):
            real_cluster.serve()
        client = Client(real_cluster.endpoint, timeout=120, dead_letters=str(tmp_path))
        with client, pytest.raises(DeadLettered, match="no attempts"):
            client.call("letters.die", b"x", headers={"user": "ann"})
    assert [stored.headers for stored in DeadLetterStore(str(tmp_path), "palm").all()] == [{"user": "ann"}]
