# What this proves: two chained servers lose, duplicate and leak nothing under these faults:
# - The first stage cannot reach one host of the second, although replies still get through (a one-way cut).
# - Another host of the second stage is cut off from the registry for longer than its lease.
# - An instance crashes at the 250th message handled during that cut, and restarts later.
# - A host is frozen for longer than its peers wait, and the registry is down for a while.
# The final ledger is exact. Without retries or without deduplication, the checks fail.
palm: scenario/1
name: partition
about: A two-stage job loses nothing while the second stage is cut off, first one way, then from the registry.
runs: {worlds: [sim], seeds: {pinned: [7, 41], sweep: 200}}
clock: {limit: 180s, settle: 40s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    clean: {run: "examples/text/clean.py:Clean", hosts: [one], instances: 2, service: {lognormal: {p50: 500us, p99: 3ms}}}
    count: {run: "examples/text/count.py:Count", hosts: [two, three], instances: 4, service: {lognormal: {p50: 4ms, p99: 30ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
  - {between: "zone:a <-> zone:b", delay: {lognormal: {p50: 2ms, p99: 15ms}}}
load:
  - {id: main, client: edge, route: [clean.line, count.words], messages: {count: 5000, file: examples/text/harbour.txt}, rate: 75/s, deadline: 60s}
script:
  - {id: one-way, at: 5s, do: cut, link: "one -> two", for: 12s}
  - {id: isolate, after: {step: one-way, plus: 5s}, do: cut, link: "three <-> registry", for: 18s}
  - {id: die, when: {event: handling, server: count, nth: 250, during: isolate}, do: crash, who: that, memory: lost}
  - {id: back, after: {step: die, plus: 8s}, do: restart, who: "step:die"}
  - {id: stop, at: 34s, do: freeze, who: "clean[0]", for: 4s}
  - {id: dark, at: 42s, do: registry.down, for: 8s}
expect:
  always:
    - {check: bounded, what: main.in-flight, limit: 1024}
  eventually:
    - {check: registered, servers: [clean, count], within: 20s, after: back}
    - {check: registered, servers: [clean, count], within: 30s, after: dark}
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
    - {check: latency, job: main, p99: 250ms, outside: [one-way, isolate, die, back, stop, dark]}
  sometimes:
    - {seen: redelivered}
    - {seen: lease-expired, server: count, during: isolate}
