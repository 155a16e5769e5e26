# What this proves: each message is delivered once when a leader crashes and restarts immediately at the same address.
# Clients and workers reconnect automatically and mistake the new process for the old one. It corrects them, and they
# find the new leader through the registry. Without resending, the crashed leader's messages would be lost.
palm: scenario/1
name: butterfly-old-address
about: A leader restarts at its old address while clients and workers reconnect to it.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 90s, settle: 30s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    primes: {run: "../../examples/parallel/primes.py:Primes", hosts: [one, two, three], instances: 4, port: 7000, functions: [below], service: {lognormal: {p50: 20ms, p99: 60ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [primes.below], messages: {count: 800, file: ../../examples/parallel/limits.txt}, rate: 40/s, deadline: 60s}
script:
  - {id: first, when: {event: answered, server: primes, nth: 100}, do: crash, who: leader(primes)}
  - {id: first-back, after: {step: first, plus: 50ms}, do: restart, who: "step:first"}
  - {id: second, at: 12s, do: crash, who: leader(primes)}
  - {id: second-back, after: {step: second, plus: 50ms}, do: restart, who: "step:second"}
expect:
  always:
    - {check: one-holder, server: primes}
  eventually:
    - {check: registered, servers: [primes], within: 5s, after: second-back}
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
  sometimes:
    - {seen: elected, server: primes}
    - {seen: redelivered, job: main}
