"""Planted bugs in leases, service discovery, the registry client and secure clusters."""

from __future__ import annotations

from palm.lab.mutation import disable_condition, prepend, remove_statements, replace_handler, replace_name
from palm.lab.planted import Planted

BUGS = (
    # -- leases and service discovery ----------------------------------------------------------------------------------
    Planted(
        "no-return-after-a-lost-lease",
        "runtime.registry.registration:Registration._keep_alive",
        replace_handler("LeaseLost", "continue"),
        "an instance that lost its lease never registers again",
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
        replace_name("LeaseLost", "(LeaseLost, RegistryError)"),
        "an unreachable registry is treated as a lost lease",
        {"registry/change-leader": "never deposed server primes"},
    ),
    Planted(
        "dies-with-the-registry",
        "runtime.registry.registration:Registration._keep_alive",
        replace_handler("RegistryError", "self._host.crash()"),
        "an instance exits when it cannot renew its lease",
        {"registry/no-quorum": "goodput"},
    ),
    Planted(
        "renewal-missed-until-the-next-is-due",
        "runtime.registry.registration:Registration._keep_alive",
        remove_statements("RETRY_DELAY_NS", "_renew_ns"),
        "a failed lease renewal is retried only after a whole renewal interval",
        {"registry/two-outages": "never deposed server clean"},
    ),
    Planted(
        "written-in-doubt",
        "runtime.registry.registration:Registration._write",
        replace_handler("RegistryError", "raise"),
        "a record whose write got no response is assumed to be unchanged",
        {"registry/role-in-doubt": "latency"},
    ),
    Planted(
        "unsure-taken-for-done",
        "runtime.registry.registration:Registration._transact",
        replace_handler("Indefinite", "return Committed(succeeded=True, revision=Revision(2), responses=())"),
        "a registration with an unknown outcome is assumed to have succeeded",
        {"registry/half-applied": "registered"},
    ),
    Planted(
        "history-gone-for-good",
        "runtime.registry.mirror:Mirror._follow",
        replace_handler("Compacted", "return"),
        "a watch that falls behind a compaction is not restarted from a new listing",
        {"registry/compaction": "converged", "secure/no-registry": "exactly-once"},
    ),
    Planted(
        "gap-seen-and-left",
        "runtime.registry.mirror:Mirror._resync_periodically",
        remove_statements("_apply_listing"),
        "a change that the watch missed is detected but not applied from the listing",
    ),
    Planted(
        "many-results-at-once",
        "core.server.results:ResultSender._has_room",
        prepend("return True"),
        "all results of a message are forwarded at once, ignoring the next stage's capacity",
        {"flow/many-results": "never redelivered"},
    ),
    # -- the registry's client -----------------------------------------------------------------------------------------
    Planted(
        "watch-resumes-from-the-header",
        "runtime.etcd.watch:EtcdWatch._follow",
        replace_name("feed", "{} or setattr(self._batches, '_delivered', response.header.revision)"),
        "a broken watch resumes from the last response's revision, not from the last delivered event",
        {"registry/overtaken": "converged", "registry/change-leader": "converged"},
    ),
    Planted(
        "endpoint-blacklisted-for-300-s",
        "runtime.etcd.watch:EtcdWatch._run",
        replace_name("delay_ns", "300_000_000_000"),
        "a registry endpoint that failed once is not tried again for five minutes",
        {"registry/member-apart": "converged"},
    ),
    Planted(
        "stays-at-a-dead-member",
        "runtime.etcd.endpoints:Endpoints.fail_over",
        prepend("return"),
        "a client keeps trying a dead registry member instead of failing over",
        {
            "registry/member-crash": "never deposed server primes",
            "registry/member-apart": "converged",
            "registry/member-frozen": "converged",
        },
    ),
    Planted(
        "watch-stays-at-a-member-apart",
        "runtime.etcd.watch:EtcdWatch._watch_once",
        replace_name("on_failure", "self._scheduler.sleep(10**15)"),
        "a watch that a registry member has ended is not restarted",
    ),
    Planted(
        "watch-stays-at-a-silent-member",
        "runtime.etcd.endpoints:Endpoints.monitor",
        prepend("return"),
        "a watch waits forever on an unresponsive registry member",
    ),
    Planted(
        "token-not-renewed",
        "runtime.etcd.token:TokenCache.get",
        prepend("stale = None"),
        "a client does not authenticate again after its token expires",
        {"registry/password": "registered"},
    ),
    Planted(
        "held-token-is-kept",
        "runtime.etcd.token:TokenCache.on_timeout",
        prepend("return"),
        "a client keeps a token whose requests a restored etcd never answers",
        {"registry/restored-with-passwords": "registered"},
    ),
    # -- a secure cluster ----------------------------------------------------------------------------------------------
    Planted(
        "refused-is-final",
        "runtime.registry.registration:Registration._keep_alive",
        replace_handler("RegistryError", "return"),
        "an instance that was once denied permission to register does not try again",
        {"secure/read-only": "registered"},
    ),
    Planted(
        "former-listener-shut-at-once",
        "runtime.security.secure_listener:SecureListener._switch",
        replace_name("_configure_transport", "({} and await self._transport.close_previous_listener())"),
        "an instance that switches listeners cuts off peers that still use its previous address",
        {"secure/under-load": "exactly-once"},
    ),
    Planted(
        "workers-keep-to-the-former-address",
        "core.parallel.worker:LeaderLink.work_for",
        prepend("if leader and self.leader and leader.term == self.leader.term: self.leader = leader; return []"),
        "a worker does not follow its leader to a new address",
        {"secure/leaders": "custom"},
    ),
    Planted(
        "copies-sought-at-the-former-address",
        "core.store.backups:Backups.connect_to",
        disable_condition("instance"),
        "a store's primary does not follow its replicas to their new addresses",
        {"secure/leaders": "custom"},
    ),
    Planted(
        "revoked-and-still-served",
        "runtime.security.membership:Membership._on_member_record",
        prepend("if value is None: return"),
        "a peer stays a member after its record is deleted",
        {"secure/revoked": "custom"},
    ),
    Planted(
        "admission-ends-with-the-lease",
        "runtime.security.membership:Membership._on_member_record",
        remove_statements("put_bounded"),
        "without roles, a client that loses the registry is cut off from the servers too",
        {"secure/members-only": "goodput"},
    ),
    Planted(
        "later-keys-unknown",
        "runtime.security.membership:Membership._on_member_record",
        prepend("if self._has_loaded_members: return"),
        "peers that join after the cluster became secure are not recognized as members",
        {"secure/new-keys": "exactly-once"},
    ),
)
