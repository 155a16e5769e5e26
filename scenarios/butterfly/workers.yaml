# What this proves: `workers: 3` matches `palm run --workers 3`, with three worker processes and one leader. They keep
# up with 25 messages of 100 ms per second, even while one worker is down. One process fewer would not be enough.
palm: scenario/1
name: butterfly-workers
about: Three workers and a leader on one host keep up with their load, even after one worker crashes.
runs: {worlds: [sim, real], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 60s, settle: 20s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}}
  servers:
    primes: {run: "examples/parallel/primes.py:Primes", host: one, workers: 3, functions: [below], service: {fixed: 100ms}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [primes.below], messages: {count: 320, file: examples/parallel/limits.txt}, rate: 25/s, deadline: 60s}
script:
  - {id: die, when: {event: handling, server: primes, nth: 60}, do: crash, who: that, memory: lost}
  - {id: back, after: {step: die, plus: 6s}, do: restart, who: "step:die"}
expect:
  eventually:
    - {check: registered, servers: [primes], within: 5s, after: back}
  finally:
    - {check: exactly-once, job: main}
    - {check: latency, job: main, p99: 3s, outside: [die]}
    - {check: goodput, job: main, least: 15/s, during: die}
    - {check: no-orphans}
