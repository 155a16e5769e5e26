# What this proves: instances cope when a registry write is applied but its reply is lost. They check the outcome
# instead of assuming one, so each instance ends up with one record and exactly one leads. If an instance assumed that
# it had lost an unanswered election, the server would have no leader until that lease expired.
palm: scenario/1
name: registry-unsure
about: Registrations and elections are applied, but their replies are lost. Each instance ends up with one record.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 90s, settle: 30s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    primes: {run: "../../examples/parallel/primes.py:Primes", hosts: [one, two, three], instances: 4, functions: [below], service: {lognormal: {p50: 80ms, p99: 240ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [primes.below], messages: {count: 125, file: ../../examples/parallel/limits.txt}, rate: 10/s, deadline: 60s}
script:
  - {id: doubt, at: 1ms, do: registry.unsure, writes: 6}
  - {id: die, at: 6s, do: crash, who: leader(primes)}
  - {id: doubt-again, after: {step: die, plus: 1ms}, do: registry.unsure, writes: 3}
  - {id: back, at: 7s, do: restart, who: "step:die"}
expect:
  always:
    - {check: one-holder, server: primes}
  eventually:
    - {check: registered, servers: [primes], within: 12s, after: back}
    - {check: converged, within: 12s, after: back}
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
  sometimes:
    - {seen: elected, server: primes}
