# What this proves: instances cope when replies to registry writes are lost and only some of the writes were applied.
# They check the outcome instead of assuming one, so each instance ends up with one record and exactly one leads. An
# instance that assumed its registration had succeeded would be missing until it verifies its record, after 10 s.
palm: scenario/1
name: registry-half-applied
about: Replies to registrations and elections are lost, and only some of the writes are applied.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 90s, settle: 20s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    primes: {run: "../../examples/parallel/primes.py:Primes", hosts: [one, two, three], instances: 4, functions: [below], service: {lognormal: {p50: 100ms, p99: 300ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [primes.below], messages: {count: 90, file: ../../examples/parallel/limits.txt}, rate: 5/s, deadline: 60s}
script:
  - {id: doubt, at: 1ms, do: registry.unsure, writes: 12, applied: some}
  - {id: die, at: 10s, do: crash, who: leader(primes)}
  - {id: doubt-again, after: {step: die, plus: 100ms}, do: registry.unsure, writes: 4, applied: none}
  - {id: back, at: 11s, do: restart, who: "step:die"}
expect:
  always:
    - {check: one-holder, server: primes}
  eventually:
    - {check: registered, servers: [primes], within: 9s, after: doubt}
    - {check: registered, servers: [primes], within: 12s, after: back}
    - {check: converged, within: 12s, after: back}
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
  sometimes:
    - {seen: elected, server: primes}
