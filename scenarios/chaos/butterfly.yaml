# What this proves: under random faults of the processes, network and registry, a ButterflyServer loses no message,
# delivers none twice, never has two active leaders, and leaks nothing. If the leader did not check its lease against
# its own clock, it would act alongside its successor after a freeze.
palm: scenario/1
name: chaos-butterfly
about: A ButterflyServer under random faults.
runs: {worlds: [sim], seeds: {pinned: [6, 3, 10], sweep: 200}}
clock: {limit: 90s, settle: 60s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    primes: {run: "../../examples/parallel/primes.py:Primes", hosts: [one, two, three], instances: 4, functions: [below], service: {lognormal: {p50: 50ms, p99: 150ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [primes.below], messages: {count: 200, file: ../../examples/parallel/limits.txt}, rate: 10/s}
chaos:
  mix: {crash: 3, freeze: 3, busy: 1, drift: 1, jump-clock: 1, cut: 3, lose: 1, twice: 1, shuffle: 1, reset: 2, registry.down: 1, registry.change-leader: 1, registry.expire: 1, registry.lag-watch: 1, registry.drop-watch: 1, registry.unsure: 1}
  budget: {at-once: 2, total: 7, gap: 500ms}
  until: 18s
  spare: [edge]
expect:
  always:
    - {check: one-holder, server: primes, fenced: true}
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
