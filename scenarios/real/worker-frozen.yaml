# What this proves, in the simulator and on real processes: when a worker is frozen (SIGSTOP) for longer than its lease, its messages are
# reassigned and its late replies are ignored, so each message is delivered once. A leader that accepted replies from
# any worker would lose track of its assignments.
palm: scenario/1
name: real-worker-frozen
about: A worker is frozen past its lease and its messages are reassigned. It then resumes and replies late.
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
  - {id: main, client: edge, route: [primes.below], messages: {count: 160, file: examples/parallel/limits.txt}, rate: 20/s, deadline: 40s}
script:
  - {id: stop, when: {event: handling, server: primes, nth: 20}, do: freeze, who: that, for: 6s}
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
