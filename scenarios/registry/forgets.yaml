# What this proves: a parallel server recovers when the registry restarts empty. Revisions restart from 1, so new
# leaders would get lower terms than the ones that workers remember, and would be ignored forever. PALM raises the
# terms, so a new leader is accepted within one lease period plus five seconds, and no message is lost.
palm: scenario/1
name: registry-forgets
about: The registry restarts without its data. The next leader's term is higher than all earlier ones.
runs: {worlds: [sim, real], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 60s, settle: 20s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    primes: {run: "../../examples/parallel/primes.py:Primes", hosts: [one, two, three], instances: 3, functions: [below], service: {lognormal: {p50: 40ms, p99: 120ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [primes.below], messages: {count: 85, file: ../../examples/parallel/limits.txt}, rate: 5/s, deadline: 20s}
script:
  - {id: lost, at: 3s, do: registry.forget, for: 2s}
expect:
  always:
    - {check: one-holder, server: primes}
  eventually:
    - {check: registered, servers: [primes], within: 10s, after: lost}
    - {check: converged, within: 10s, after: lost}
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
