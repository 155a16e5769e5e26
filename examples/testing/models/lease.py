"""A lease on Redis. Its owner holds it for 30 seconds, or until it releases it."""

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

import palm

LEASE_S = 30
RELEASE = "if redis.call('get', 'lease') == ARGV[1] then return redis.call('del', 'lease') end return 0"


class Leases:
    """If the lease expires between the two steps of `release`, it deletes the lease of the next owner."""

    def __init__(self):
        # A request that has timed out can still arrive, so a retry could take the lease twice.
        self.redis = redis.Redis(host="cache", decode_responses=True, retry=Retry(NoBackoff(), 0))

    def acquire(self, owner: str) -> bool:
        return bool(self.redis.set("lease", owner, nx=True, ex=LEASE_S))

    @palm.rpc
    def holder(self) -> str | None:
        return self.redis.get("lease")

    def release(self, owner: str) -> None:
        if self.redis.get("lease") == owner:
            self.redis.delete("lease")


class FixedLeases(Leases):
    def release(self, owner: str) -> None:
        """Redis checks the owner in the same step as it deletes the key."""
        self.redis.eval(RELEASE, 0, owner)
