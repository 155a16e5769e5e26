# What this proves, in the simulator and on real processes: killing a busy worker loses no message. Its messages are reassigned once the
# registry reports it gone, and it rejoins after a restart. Without reassignment, they would wait until their deadlines.
palm: scenario/1
name: real-worker-crash
about: A worker is killed while running messages, which are reassigned to other workers.
runs: {worlds: [sim, real], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 60s, settle: 30s}
world:
  registry: {lease: {ttl: 2s, renew: 600ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    primes: {run: "examples/parallel/primes.py:Primes", hosts: [one, two, three], instances: 4, functions: [below], service: {lognormal: {p50: 40ms, p99: 120ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [primes.below], messages: {count: 120, file: examples/parallel/limits.txt}, rate: 20/s, deadline: 40s}
script:
  - {id: die, when: {event: handling, server: primes, nth: 20}, do: crash, who: that, memory: lost}
  - {id: back, after: {step: die, plus: 3500ms}, do: restart, who: "step:die"}
expect:
  always:
    - {check: one-holder, server: primes}
  eventually:
    - {check: registered, servers: [primes], within: 15s, after: back}
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
  sometimes:
    - {seen: lease-expired, server: primes}
