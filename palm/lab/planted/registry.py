"""Leases, the view of the others, the registry's client, and secure clusters."""

from __future__ import annotations

from palm.lab.mutation import caught, first, instead, never, without
from palm.lab.planted.bug import Planted

BUGS = (
    # -- leases and the view of the others -----------------------------------------------------------------------------
    Planted(
        "no-return-after-a-lost-lease",
        "runtime.registry.registration:Registration._keep_alive",
        caught("LeaseLost", "continue"),
        "an instance whose lease was lost never registers again",
        {
            "network/partition-and-heal": "registered",
            "registry/outage-of-many": "registered",
            "registered/suspended": "registered",
            "butterfly/lone-leader-sleeps": "exactly-once",
        },
    ),
    Planted(
        "outage-taken-for-loss",
        "runtime.registry.registration:Registration._keep_alive",
        instead("LeaseLost", "(LeaseLost, RegistryError)"),
        "a registry that cannot be asked counts as one that has taken the lease",
        {"registry/change-leader": "never deposed server primes"},
    ),
    Planted(
        "dies-with-the-registry",
        "runtime.registry.registration:Registration._keep_alive",
        caught("RegistryError", "self._host.crash()"),
        "an instance that cannot renew its lease ends",
        {"registry/no-quorum": "goodput"},
    ),
    Planted(
        "renewal-missed-until-the-next-is-due",
        "runtime.registry.registration:Registration._keep_alive",
        without("RETRY_DELAY_NS", "_renew"),
        "a lease whose renewal failed is renewed again only a whole period later",
        {"registry/two-outages": "never deposed server clean"},
    ),
    Planted(
        "written-in-doubt",
        "runtime.registry.registration:Registration._write",
        caught("RegistryError", "raise"),
        "a record that was written and not answered is taken for the one before",
        {"registry/role-in-doubt": "exactly-once"},
    ),
    Planted(
        "unsure-taken-for-done",
        "runtime.registry.registration:Registration._transact",
        caught("Indefinite", "return Committed(succeeded=True, revision=Revision(2), responses=())"),
        "a registration that may have been applied counts as applied",
        {"registry/half-applied": "registered"},
    ),
    Planted(
        "history-gone-for-good",
        "runtime.registry.mirror:Mirror._follow",
        caught("Compacted", "return"),
        "a watch that falls behind a compaction is not begun again from a list",
        {"registry/compaction": "converged", "secure/no-registry": "exactly-once"},
    ),
    Planted(
        "gap-seen-and-left",
        "runtime.registry.mirror:Mirror._resync_periodically",
        without("_apply_listing"),
        "a change that the watch never told is noticed, and not taken from the list",
    ),
    Planted(
        "many-results-at-once",
        "core.server.results:ResultSender._has_room",
        first("return True"),
        "all results of a message go on at once, however many the next stage takes",
        {"flow/many-results": "never busy"},
    ),
    # -- the registry's client -----------------------------------------------------------------------------------------
    Planted(
        "watch-resumes-from-the-header",
        "runtime.etcd.watch:EtcdWatch._follow",
        instead("feed", "{} or setattr(self._batches, '_delivered', response.header.revision)"),
        "a watch that breaks goes on from the revision of the last answer, and not from what it handed on",
        {"registry/overtaken": "converged", "registry/change-leader": "converged"},
    ),
    Planted(
        "endpoint-blacklisted-for-300-s",
        "runtime.etcd.watch:EtcdWatch._run",
        instead("delay_ns", "300_000_000_000"),
        "a registry that failed once is not asked again for five minutes",
        {"registry/member-apart": "converged"},
    ),
    Planted(
        "stays-at-a-dead-member",
        "runtime.etcd.endpoints:Endpoints._fail_over",
        first("return"),
        "whoever talked to a member of the registry that died goes on to try that one",
        {
            "registry/member-crash": "never deposed server primes",
            "registry/member-apart": "converged",
            "registry/member-frozen": "converged",
        },
    ),
    Planted(
        "watch-stays-at-a-member-apart",
        "runtime.etcd.watch:EtcdWatch._watch_once",
        instead("on_failure", "self._scheduler.sleep(10**15)"),
        "a watch that a member has ended is not begun again",
    ),
    Planted(
        "watch-stays-at-a-silent-member",
        "runtime.etcd.endpoints:Endpoints.monitor",
        first("return"),
        "a watch waits for ever for a member that says nothing",
    ),
    Planted(
        "token-not-renewed",
        "runtime.etcd.token:TokenCache.get",
        first("stale = None"),
        "who has a password is refused for ever once its token has expired",
        {"registry/password": "registered"},
    ),
    # -- a secure cluster ----------------------------------------------------------------------------------------------
    Planted(
        "refused-is-final",
        "runtime.registry.registration:Registration._keep_alive",
        caught("RegistryError", "return"),
        "who may not write its record once does not try again",
        {"secure/read-only": "registered"},
    ),
    Planted(
        "former-listener-shut-at-once",
        "runtime.security.secure_listener:SecureListener._switch",
        instead("_configure_transport", "({} and await self._transport.shut())"),
        "an instance that changes over cuts off whoever still uses its former address",
        {"secure/under-load": "exactly-once"},
    ),
    Planted(
        "workers-keep-to-the-former-address",
        "core.parallel.worker:LeaderLink.work_for",
        first("if leader and self.leader and leader.term == self.leader.term: self.leader = leader; return []"),
        "a worker does not follow its leader to where that listens now",
        {"secure/leaders": "custom"},
    ),
    Planted(
        "copies-sought-at-the-former-address",
        "core.store.backups:Backups.link_to",
        never("instance"),
        "a store's primary does not follow the other copies to where they listen now",
        {"secure/leaders": "custom"},
    ),
    Planted(
        "revoked-and-still-served",
        "runtime.security.membership:Membership._on_member_record",
        first("if value is None: return"),
        "whose record is gone stays a member",
        {"secure/revoked": "custom"},
    ),
    Planted(
        "later-keys-unknown",
        "runtime.security.membership:Membership._on_member_record",
        first("if self._knows_members: return"),
        "only those are members who were there when the cluster became secure",
        {"secure/new-keys": "exactly-once"},
    ),
)
