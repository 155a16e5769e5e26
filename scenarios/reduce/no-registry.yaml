# What this proves: a reduction continues while the registry is down for six lease periods. Every group of 50 numbers is
# summed within its 10 s deadline, and a leader that is frozen past its lease continues one second after it resumes. If
# it stepped down by its own clock alone, the messages would wait for the registry and expire.
palm: scenario/1
name: reduce-no-registry
about: The registry is down for 30 s, and a reduction continues.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 120s, settle: 30s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    sum: {run: "../../examples/reduce/words.py:Sum", hosts: [one, two, three], instances: 3, functions: [add], service: {lognormal: {p50: 2ms, p99: 20ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [sum.add], messages: {count: 2000, payload: numbers}, rate: 50/s, deadline: 10s}
script:
  - {id: dark, at: 4s, do: registry.down, for: 30s}
  - {id: nap, at: 14s, do: freeze, who: leader(sum), for: 7s}
expect:
  always:
    - {check: one-holder, server: sum, fenced: true}
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
  never:
    - {seen: deregistered, server: sum}
