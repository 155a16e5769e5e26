# What this proves: a parallel server recovers when the registry is restored from a backup, which reuses revisions that
# were already terms and brings back old leases, records and a leader. Two leaders have been elected since the backup.
# The next one gets a higher term than both, no term has two leaders, and the server has a leader again within one lease
# period plus five seconds.
palm: scenario/1
name: registry-goes-back
about: The registry is restored from a backup that is older than its last two leaders.
runs: {worlds: [sim, real], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 60s, settle: 20s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    primes: {run: "../../examples/parallel/primes.py:Primes", hosts: [one, two, three], instances: 3, functions: [below], service: {lognormal: {p50: 40ms, p99: 120ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [primes.below], messages: {count: 125, file: ../../examples/parallel/limits.txt}, rate: 5/s, deadline: 20s}
script:
  - {id: saved, at: 1s, do: registry.backup}
  - {id: die, at: 1500ms, do: crash, who: leader(primes)}
  - {id: again, at: 2s, do: restart, who: "step:die"}
  - {id: resign, at: 9s, do: drain, who: leader(primes)}
  - {id: back, at: 10s, do: restart, who: "step:resign"}
  - {id: lost, at: 12s, do: registry.forget, for: 2s}
expect:
  always:
    - {check: one-holder, server: primes}
  eventually:
    - {check: registered, servers: [primes], within: 10s, after: lost}
    - {check: converged, within: 10s, after: lost}
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
