# What this proves: clients fail over when etcd's leader crashes, three times for 5 s each. They switch to one of the
# two remaining members within one renewal interval, and can use the crashed member again after its restart. No lease is
# lost and no leader steps down. Instances that stayed with a dead member would lose their leases.
palm: scenario/1
name: registry-member-crash
about: The registry's leader is down three times for one lease period each, and no instance loses its lease.
runs: {worlds: [sim, real], seeds: {pinned: [2, 19], sweep: 200}}
clock: {limit: 60s, settle: 20s}
world:
  registry: {members: 3, lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    primes: {run: "../../examples/parallel/primes.py:Primes", hosts: [one, two, three], instances: 4, functions: [below], service: {lognormal: {p50: 100ms, p99: 300ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [primes.below], messages: {count: 90, file: ../../examples/parallel/limits.txt}, rate: 5/s, deadline: 60s}
script:
  - {id: first, at: 2s, do: crash, who: registry.leader}
  - {id: first-back, at: 7s, do: restart, who: "step:first"}
  - {id: second, at: 9s, do: crash, who: registry.leader}
  - {id: second-back, at: 14s, do: restart, who: "step:second"}
  - {id: third, at: 16s, do: crash, who: registry.leader}
  - {id: third-back, at: 21s, do: restart, who: "step:third"}
expect:
  always:
    - {check: one-holder, server: primes}
  eventually:
    - {check: converged, within: 5s, after: third}
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
  never:
    - {seen: lease-expired, server: primes}
    - {seen: deregistered, server: primes}
    - {seen: deposed, server: primes}
