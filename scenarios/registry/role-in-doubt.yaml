# What this proves: an instance's record ends up with the right role when its writes are reordered. A leader is frozen
# until its lease may have expired, and resumes the same term when the registry returns, so it writes its role twice. If
# the reply to the first write is lost, that write may be applied after the second. The instance then writes the record
# again. Otherwise clients would not find the leader until the instance next verifies its record.
palm: scenario/1
name: registry-role-in-doubt
about: A leader that steps down and resumes publishes the right role, although the replies to its writes are lost.
runs: {worlds: [sim], seeds: {pinned: [3, 11], sweep: 200}}
clock: {limit: 90s, settle: 60s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    primes: {run: "../../examples/parallel/primes.py:Primes", hosts: [one, two, three], instances: 4, functions: [below], service: {lognormal: {p50: 100ms, p99: 300ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [primes.below], messages: {count: 100, file: ../../examples/parallel/limits.txt}, rate: 5/s}
script:
  - {id: nap, at: 6s, do: freeze, who: leader(primes), for: 4600ms}
  - {id: dark, at: 6100ms, do: registry.down, for: 4800ms}
  - {id: doubt, at: 11100ms, do: registry.unsure, writes: 6}
  - {id: doubt-again, at: 11900ms, do: registry.unsure, writes: 4}
expect:
  always:
    - {check: one-holder, server: primes}
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: latency, job: main, p99: 24s}
    - {check: no-orphans}
  sometimes:
    - {seen: deposed, server: primes}
