"""A work queue on Redis, which keeps the jobs that have been taken. It is a plain class that knows nothing of PALM."""

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry


class Queue:
    """A job is in neither list for a moment, and is lost if the process dies just then."""

    def __init__(self):
        # By default, the client repeats a command whose reply is lost, which would push or take a second job.
        self.redis = redis.Redis(host="cache", decode_responses=True, retry=Retry(NoBackoff(), 0))

    def push(self, job: str) -> None:
        self.redis.rpush("waiting", job)

    def take(self, worker: str) -> str | None:
        job = self.redis.lpop("waiting")
        if job is not None:
            self.redis.rpush(f"taken:{worker}", job)
        return job

    def taken_by(self, worker: str) -> list[str]:
        return self.redis.lrange(f"taken:{worker}", 0, -1)


class FixedQueue(Queue):
    def take(self, worker: str) -> str | None:
        return self.redis.lmove("waiting", f"taken:{worker}")
