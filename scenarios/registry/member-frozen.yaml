# What this proves: clients fail over when etcd's leader is frozen, first for 12 s and then for 6 s, with its
# connections still open. Requests switch members after half a second, and watches within 4 s. All views stay current,
# and no instance deregisters. A client that mistook the silence for idleness, or retried the same member, would hang.
palm: scenario/1
name: registry-member-frozen
about: The registry's leader is frozen twice. Requests and watches fail over to another member.
runs: {worlds: [sim, real], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 60s, settle: 20s}
world:
  registry: {members: 3, lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    count: {run: "../../examples/text/count.py:Count", hosts: [one, two, three], service: {lognormal: {p50: 10ms, p99: 40ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [count.words], messages: {count: 450, payload: words}, rate: 25/s, deadline: 60s}
script:
  - {id: first, at: 1500ms, do: freeze, who: registry.leader, for: 12s}
  - {id: die, at: 2s, do: crash, who: "count[0]"}
  - {id: back, at: 9s, do: restart, who: "step:die"}
  - {id: second, at: 15s, do: freeze, who: registry.leader, for: 6s}
expect:
  eventually:
    - {check: converged, within: 4s, after: back}
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
  never:
    - {seen: deregistered, server: count}
