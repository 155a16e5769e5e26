# What this proves: two instances never act as leader at once, despite clocks that drift by 300 ppm, wall clocks that
# jump an hour either way, and a 10 s freeze. Each instance checks its lease against its own monotonic clock, with a
# safety margin, and never uses the wall clock. Without that check, a frozen leader would act when it resumes.
palm: scenario/1
name: butterfly-clocks
about: Two leaders never act at once, despite drifting clocks, clock jumps and a long freeze.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 90s, settle: 30s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    primes: {run: "../../examples/parallel/primes.py:Primes", hosts: [one, two, three], instances: 4, functions: [below], service: {lognormal: {p50: 100ms, p99: 300ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [primes.below], messages: {count: 240, file: ../../examples/parallel/limits.txt}, rate: 10/s, deadline: 60s}
script:
  - {id: fast, at: 1s, do: drift, who: "primes[0]", ppm: 300, for: 25s}
  - {id: slow, at: 1s, do: drift, who: "primes[1]", ppm: -300, for: 25s}
  - {id: forward, at: 3s, do: jump-clock, who: half(primes), by: 1h}
  - {id: back, at: 5s, do: jump-clock, who: leader(primes), by: -1h}
  - {id: stop, when: {event: answered, server: primes, nth: 50}, do: freeze, who: leader(primes), for: 10s}
  - {id: nap, at: 19s, do: freeze, who: leader(primes), for: 4900ms}
expect:
  always:
    - {check: one-holder, server: primes, fenced: true}
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
  sometimes:
    - {seen: elected, server: primes, during: stop}
    - {seen: deposed, server: primes}
