"""Kills each process between a Java caller and a Java function during one job."""

from __future__ import annotations

import threading

import psutil
import pytest

from tests.gateway.conftest import gateway
from tests.languages.callers import caller_process
from tests.support.cluster import cluster

MESSAGES = 200_000


@pytest.mark.long
def test_each_result_arrives_once_whichever_process_is_killed(classes: str) -> None:
    """The victims are a server's JVM, its instance, a gateway and another client."""
    with cluster() as deployment:
        instances = [deployment.start("run", f"exec: java -cp {classes} Odd") for _ in range(2)]
        for instance in instances:
            instance.wait_for("serves at")
        first, second = gateway(deployment), gateway(deployment)
        command = ["java", "-cp", classes, "Caller"]
        words = f"{first.url},{second.url}", "job", "odd.echo"
        messages = [str(number) for number in range(MESSAGES)]
        with (
            caller_process(command) as survivor,
            caller_process(command) as victim,
            survivor.start(*words) as job,
            victim.start(*words) as other,
        ):
            other.send(messages[:1_000])

            def give() -> None:
                job.send(messages)
                job.end_input()

            giving = threading.Thread(target=give)
            giving.start()
            [jvm] = [child for child in psutil.Process(instances[0].pid).children() if child.name().startswith("java")]
            kills = {20_000: jvm.kill, 60_000: instances[0].kill, 100_000: first.gateway.kill}
            kills[140_000] = victim.kill
            results = []
            for line in job.output:
                results.append(line.rstrip())
                if len(results) in kills:
                    kills[len(results)]()
            giving.join()
    ledger = results.pop()
    assert sorted(results) == sorted(f"{index} {message}" for index, message in enumerate(messages))
    assert ledger == (f"Ledger[sent={MESSAGES}, delivered={MESSAGES}, failed=0, expired=0, deadLettered=0, inFlight=0]")
