# What this proves: a leader whose outgoing frames reach only the registry is replaced within one lease period, although
# it keeps its lease. Its workers report its silence in the registry, and it steps down. Its messages are resent
# immediately, including those from the previous stage, even though the registry never reports the old leader as lost.
palm: scenario/1
name: butterfly-unheard-leader
about: For 8 s, a leader's frames reach only the registry. A new leader takes over within 5 s.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 60s, settle: 30s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: b}, two: {zone: a}, three: {zone: a}, four: {zone: a}}
  servers:
    clean: {run: "../../examples/text/clean.py:Clean", hosts: [four], instances: 1, service: {lognormal: {p50: 1ms, p99: 5ms}}}
    primes: {run: "../../examples/parallel/primes.py:Primes", hosts: [one, two, three], functions: [below], service: {lognormal: {p50: 5ms, p99: 20ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: direct, client: edge, route: [primes.below], messages: {count: 100, file: ../../examples/parallel/limits.txt}, rate: 10/s, deadline: 60s}
  - {id: staged, client: edge, route: [clean.line, primes.below], messages: {count: 100, file: ../../examples/parallel/limits.txt}, rate: 10/s, deadline: 60s}
script:
  - {id: two-goes, at: 100ms, do: crash, who: two}
  - {id: three-goes, at: 100ms, do: crash, who: three}
  - {id: two-comes, at: 500ms, do: restart, who: two}
  - {id: three-comes, at: 500ms, do: restart, who: three}
  - {id: unheard, at: 2s, do: cut, link: "zone:b -> zone:a", for: 8s}
expect:
  always:
    - {check: one-holder, server: primes, fenced: true}
  finally:
    - {check: exactly-once, job: direct}
    - {check: exactly-once, job: staged}
    - {check: latency, job: direct, p99: 4500ms}
    - {check: latency, job: staged, p99: 4500ms}
    - {check: drained, job: direct}
    - {check: drained, job: staged}
    - {check: no-orphans}
  sometimes:
    - {seen: elected, server: primes, during: unheard}
