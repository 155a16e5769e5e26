# What this proves: a leader that was frozen for longer than its lease does not act when it resumes, even before it
# learns of the new election. The same holds for a leader that is cut off from the registry but not from its workers.
# The leader checks the lease against its own clock. Otherwise it would dispatch and reply first, and learn that it was
# deposed later.
palm: scenario/1
name: butterfly-leader-frozen
about: One leader is frozen past its lease and another is cut off from the registry. Two leaders never act at once.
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
  - {id: main, client: edge, route: [primes.below], messages: {count: 1800, file: examples/parallel/limits.txt}, rate: 30/s, deadline: 60s}
script:
  - {id: stop, when: {event: answered, server: primes, nth: 150}, do: freeze, who: leader(primes), for: 10s}
  - {id: nap, at: 19s, do: freeze, who: leader(primes), for: 3s}
  - {id: isolate-two, at: 24s, do: cut, link: "two <-> registry", for: 8s}
  - {id: isolate-one, at: 34s, do: cut, link: "one <-> registry", for: 8s}
  - {id: isolate-three, at: 44s, do: cut, link: "three <-> registry", for: 8s}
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
