"""Cancels another client's job on behalf of an operator."""

from __future__ import annotations

from contextlib import suppress

from palm.core.message import Peer
from palm.errors import BadRequest, RegistryError, WaitTimeout
from palm.runtime.client.draining import check_is_operator
from palm.runtime.client.engine import ClientEngine
from palm.runtime.client.observer import Observation, observe
from palm.runtime.client.running_jobs import RunningJob
from palm.wire.monitoring import CancelJob, encode_monitoring
from palm.wire.record import cancel_prefix

CANCEL_TIMEOUT_NS = 15_000_000_000
"""How long to wait for the job to be cancelled. The timeout allows for the slowest case, in which the job's client has
no connections and only finds the request by polling the registry every few seconds.
"""

RETRY_DELAY_NS = 300_000_000


async def cancel_job(engine: ClientEngine, job_id: str) -> RunningJob:
    """Cancel the job with the id `CLIENT/NUMBER`, wait until its client stops reporting it, and return the job's last
    state.

    The client id in `job_id` may be shortened to a prefix.

    Raises:
        BadRequest: There is no such job, or this client lacks operator permissions.
        WaitTimeout: The job's client did not confirm the cancellation in time.
        RegistryError: The registry is unavailable.
    """
    check_is_operator(engine, "cancel jobs")
    observation = await observe(engine)
    job = _find_job(observation, job_id)
    host, key = engine.host, f"{cancel_prefix(engine.cluster, job.client)}{job.job.number}"
    until, is_written = host.now() + CANCEL_TIMEOUT_NS, False
    try:
        while any(running.id == job.id for running in observation.jobs()):
            if host.now() >= until:
                raise WaitTimeout(
                    f"client {job.name} on {job.host} has not confirmed that it cancelled job {job.id}. It may be "
                    "frozen"
                )
            relay, lease = observation.clients[job.client].relay, engine.registration.lease
            if relay is not None:
                host.transport.send(relay, encode_monitoring(CancelJob(job.client, job.job.number)))
            elif lease is not None and not is_written:
                is_written = True
                await host.registry.put(key, b"", lease)
            await host.sleep(RETRY_DELAY_NS)
            observation = await observe(engine)
    finally:
        if is_written:
            with suppress(RegistryError):  # the key also expires with this client's lease
                await host.registry.delete(key)
    return job


def _find_job(observation: Observation, job_id: str) -> RunningJob:
    """Find the job that a user has named as `CLIENT/NUMBER`. The text is split because `CLIENT` may be a prefix."""
    client, _, number = job_id.partition("/")
    matches = [
        running
        for running in observation.jobs()
        if running.client.startswith(Peer(client)) and str(running.job.number) == number
    ]
    if len(matches) != 1:
        problem = f"{len(matches)} jobs match" if matches else "no running job matches"
        raise BadRequest(f"{problem} {job_id!r:.80}; `palm why` lists jobs as CLIENT/NUMBER")
    return matches[0]
