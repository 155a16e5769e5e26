"""Correct servers whose data expires, each in another way, with their models and with a bug in a subclass."""

from __future__ import annotations

import json
import os
import time
from datetime import timedelta

import psycopg
import redis
from hypothesis import strategies as st
from redis.backoff import NoBackoff
from redis.retry import Retry

import palm
from palm.runtime.user_code.declarations.signatures import default_name
from palm.testing import LostAnswer, ModelMachine, result_of

NOTHING = st.just({})
AN_OWNER = st.fixed_dictionaries({"owner": st.sampled_from(["ann", "bob"])})
LEASE_S = 30


class Lease:
    owner, until = None, 0

    def holder(self, now):
        if now >= self.until:
            self.owner = None
        return self.owner

    def acquire(self, owner, now):
        is_granted = self.holder(now) in (None, owner)
        if is_granted:
            self.owner, self.until = owner, now + LEASE_S
        return is_granted


class LeaseMachine(ModelMachine):
    model = Lease
    calls = {"acquire": AN_OWNER, "holder": NOTHING}
    repeats = {"acquire"}
    palm_durations = [LEASE_S]


# -- PostgreSQL's now() -----------------------------------------------------------------------------------------------


def create_leases(url):
    with psycopg.connect(url) as db:
        db.execute("CREATE TABLE lease AS SELECT ''::text AS owner, '2000-01-01'::timestamptz AS until")


def query(sql, *parameters):
    with psycopg.connect(os.environ["DATABASE_URL"], autocommit=True) as db:
        return db.execute(sql, parameters).fetchone()


class SqlLeases(palm.RegisteredServer):
    TAKE = "UPDATE lease SET owner = %s, until = now() + interval '30 s'"

    @palm.rpc
    def acquire(self, owner: str) -> bool:
        return bool(query(f"{self.TAKE} WHERE owner = %s OR until <= now() RETURNING 1", owner, owner))

    @palm.rpc
    def holder(self) -> str | None:
        row = query("SELECT owner FROM lease WHERE until > now()")
        return row and row[0]


class RenewsALostLease(SqlLeases):
    def acquire(self, owner: str) -> bool:
        if self.holder() == owner:
            return bool(query(f"{self.TAKE} RETURNING 1", owner))
        return super().acquire(owner)


class SqlMachine(LeaseMachine):
    server = SqlLeases

    def palm_setup(self, sim):
        os.environ["DATABASE_URL"] = sim.postgres(setup=create_leases)


# -- time.time(), and a time in the answer ----------------------------------------------------------------------------


class Tokens(palm.RegisteredServer):
    @palm.rpc
    def issue(self) -> dict:
        token = {"id": os.urandom(8).hex(), "expires_at": time.time() + 900}
        self.store.put(token["id"], json.dumps(token).encode())
        return token

    @palm.rpc
    def check(self, token: str) -> bool:
        return time.time() < json.loads(self.store.get(token))["expires_at"]


class ChecksInMilliseconds(Tokens):
    def check(self, token: str) -> bool:
        return time.time() < json.loads(self.store.get(token))["expires_at"] * 1000


class Expiries:
    def __init__(self):
        self.expires_at = {}

    def issue(self, result, now):
        if not isinstance(result, LostAnswer):
            assert abs(result["expires_at"] - (now + 900)) < 0.2
            self.expires_at[result["id"]] = result["expires_at"]

    def check(self, token, now):
        return now < self.expires_at[token]


class TokenMachine(ModelMachine):
    server, model = Tokens, Expiries
    calls = {"issue": NOTHING, "check": st.fixed_dictionaries({"token": result_of("issue", "id")})}
    palm_durations = [timedelta(minutes=15)]


# -- the store's ttl --------------------------------------------------------------------------------------------------


class Codes(palm.RegisteredServer):
    @palm.rpc
    def send(self, code: str) -> None:
        self.store.put("code", code.encode(), ttl=300)

    @palm.rpc
    def verify(self, code: str) -> bool:
        return self.store.get("code") == code.encode()


class VerifyingExtends(Codes):
    def verify(self, code: str) -> bool:
        stored = self.store.get("code")
        return stored == code.encode() and self.store.compare_and_set("code", stored, stored, ttl=300)


class Code:
    code, until = None, 0

    def send(self, code, now):
        self.code, self.until = code, now + 300

    def verify(self, code, now):
        return code == self.code and now < self.until


A_CODE = st.fixed_dictionaries({"code": st.sampled_from("12")})


class CodeMachine(ModelMachine):
    server, model = Codes, Code
    calls = {"send": A_CODE, "verify": A_CODE}
    repeats = {"send"}
    palm_durations = [300]


# -- a delayed task, and a schedule -----------------------------------------------------------------------------------

TRIAL_S = 30 * 86_400


class Plans(palm.RegisteredServer):
    @palm.rpc
    def begin(self) -> None:
        trial = f"trial {self.message.id}"
        self.enqueue(type(self).end, {"trial": trial}, delay=TRIAL_S)
        self.store.put_if_absent("plan", trial.encode())

    @palm.rpc
    def end(self, trial: str) -> None:
        self.store.compare_and_set("plan", trial.encode(), b"ended")

    @palm.rpc
    def pay(self) -> bool:
        while (plan := self.store.get("plan") or b"").startswith(b"trial"):
            self.store.compare_and_set("plan", plan, b"paid")
        return plan == b"paid"


class EndsAPaidPlan(Plans):
    def end(self, trial: str) -> None:
        if self.store.get("plan") == trial.encode():
            self.store.put("plan", b"ended")


class Plan:
    state, until = None, 0
    duration_s = TRIAL_S

    def begin(self, now):
        if self.state is None:
            self.state, self.until = "trial", now + self.duration_s

    def pay(self, now):
        if self.state == "trial":
            self.state = "paid" if now < self.until else "ended"
        return self.state == "paid"


class TaskMachine(ModelMachine):
    server, model = Plans, Plan
    calls = {"begin": NOTHING, "pay": NOTHING}
    repeats = {"pay"}
    palm_durations, palm_tolerance_s = [timedelta(days=30)], 60


class NightlyPlans(Plans):
    @palm.rpc
    def begin(self) -> None:
        self.store.put_if_absent("plan", b"trial %f" % (time.time() + ShortPlan.duration_s))

    @palm.rpc
    def sweep(self) -> None:
        plan = self.store.get("plan") or b""
        if plan.startswith(b"trial") and float(plan.split()[1]) <= time.time():
            self.end(plan.decode())


class SweepsAPaidPlan(NightlyPlans):
    end = EndsAPaidPlan.end


class ShortPlan(Plan):
    duration_s = 3 * 86_400


class ScheduleMachine(TaskMachine):
    server, model = NightlyPlans, ShortPlan
    palm_durations, palm_tolerance_s = [ShortPlan.duration_s], 86_400 + 60

    def palm_setup(self, sim):
        sim.client().every("0 3 * * *", f"{default_name(self.server.__name__)}.sweep", {}, name="sweep")


# -- a fixed window, and a token bucket -------------------------------------------------------------------------------


class OnRedis:
    def __init__(self):
        self.redis = redis.Redis(host="cache", retry=Retry(NoBackoff(), 0))


class FixedWindow(OnRedis):
    def hit(self, user: str) -> bool:
        key = f"{user}:{time.time() // 60}"
        count, _ = self.redis.pipeline().incr(key).expire(key, 180).execute()
        return count <= 2


class ForgetsTheWindow(FixedWindow):
    def hit(self, user: str) -> bool:
        count, _ = self.redis.pipeline().incr(user).expire(user, 60).execute()
        return count <= 2


class TwoInEachMinute:
    def __init__(self):
        self.counts = {}

    def hit(self, user, now):
        key = user, now // 60
        self.counts[key] = min(3, self.counts.get(key, 0) + 1)
        return self.counts[key] <= 2


class WindowMachine(ModelMachine):
    server, model = FixedWindow, TwoInEachMinute
    calls = {"hit": st.sampled_from("ab")}
    faults = ("kill", "pause", "delay", "cut", "cut-service")
    palm_at_most_once = True
    palm_durations = [60]

    def palm_setup(self, sim):
        sim.redis("redis://cache")


class TokenBucket(OnRedis):
    SCRIPT = """
        local now, last = tonumber(ARGV[1]), tonumber(redis.call('hget', KEYS[1], 'last') or 0)
        local tokens = math.min(%s, (redis.call('hget', KEYS[1], 'tokens') or 0) + math.max(0, now - last) / 20)
        local allowed = tokens >= 1 and 1 or 0
        redis.call('hset', KEYS[1], 'tokens', tokens - allowed, 'last', math.max(now, last))
        return allowed
    """
    capacity = "2"

    def hit(self, user: str) -> bool:
        return bool(self.redis.eval(self.SCRIPT % self.capacity, 1, user, time.time()))


class OverfillsTheBucket(TokenBucket):
    capacity = "last == 0 and 2 or 100"


class Buckets:
    def __init__(self):
        self.buckets = {}

    def hit(self, user, now):
        tokens, last = self.buckets.get(user, (2, now))
        tokens = min(2, tokens + max(0, now - last) / 20)
        is_allowed = tokens >= 1
        self.buckets[user] = tokens - is_allowed, max(now, last)
        return is_allowed


class BucketMachine(WindowMachine):
    server, model = TokenBucket, Buckets
    palm_durations = [20, 60]


BUGS = {
    SqlMachine: RenewsALostLease,
    TokenMachine: ChecksInMilliseconds,
    CodeMachine: VerifyingExtends,
    TaskMachine: EndsAPaidPlan,
    ScheduleMachine: SweepsAPaidPlan,
    WindowMachine: ForgetsTheWindow,
    BucketMachine: OverfillsTheBucket,
}
