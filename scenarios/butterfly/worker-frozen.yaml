# What this proves: when a worker is frozen for longer than its lease, its messages are reassigned and its late replies
# are ignored. Each message is delivered once, and the worker rejoins. A leader that accepted replies from any worker
# would lose track of its assignments.
palm: scenario/1
name: butterfly-worker-frozen
about: A worker is frozen past its lease and its messages are reassigned. It then resumes and replies late.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 120s, settle: 40s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    primes: {run: "examples/parallel/primes.py:Primes", hosts: [one, two, three], instances: 4, functions: [below], service: {lognormal: {p50: 40ms, p99: 120ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [primes.below], messages: {count: 1500, file: examples/parallel/limits.txt}, rate: 50/s, deadline: 60s}
script:
  - {id: stop, when: {event: handling, server: primes, nth: 150}, do: freeze, who: that, for: 9s}
  - {id: again, at: 20s, do: freeze, who: one(primes), for: 3s}
expect:
  always:
    - {check: one-holder, server: primes}
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
  sometimes:
    - {seen: lease-expired, server: primes, during: stop}
    - {seen: answered, server: primes, during: stop}
