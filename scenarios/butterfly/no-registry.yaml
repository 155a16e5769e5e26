# What this proves: a ButterflyServer's job keeps its rate while the registry is down for twelve lease periods. The
# leader, whose lease may have expired, keeps dispatching as long as none of its workers can reach the registry either.
# A worker is frozen during the outage, and its messages are reassigned after one lease period of silence, before they
# expire. All instances keep their roles and records when the registry returns.
palm: scenario/1
name: butterfly-no-registry
about: The registry is down for 60 s. The leader keeps working and reassigns a frozen worker's messages.
runs: {worlds: [sim, real], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 120s, settle: 30s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    primes: {run: "../../examples/parallel/primes.py:Primes", hosts: [one, two, three], instances: 4, functions: [below], service: {lognormal: {p50: 40ms, p99: 120ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [primes.below], messages: {count: 1700, file: ../../examples/parallel/limits.txt}, rate: 25/s, deadline: 15s}
script:
  - {id: dark, at: 5s, do: registry.down, for: 60s}
  - {id: stop, when: {event: handling, server: primes, nth: 600, during: dark}, do: freeze, who: that, for: 25s}
expect:
  always:
    - {check: one-holder, server: primes, fenced: true}
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
    - {check: goodput, job: main, least: 23/s, during: dark}
  never:
    - {seen: deposed, server: primes}
    - {seen: deregistered, server: primes}
