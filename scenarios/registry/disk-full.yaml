# What this proves: while the registry's disk is full and all writes fail, jobs keep their rate and leases are renewed.
# An instance that restarts meanwhile retries its registration until there is space. If it gave up after one failure, it
# would never rejoin.
palm: scenario/1
name: registry-disk-full
about: The registry is full for 6 s. Running jobs continue, and failed registrations succeed later.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 60s, settle: 20s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    count: {run: "../../examples/text/count.py:Count", hosts: [one, two, three], service: {lognormal: {p50: 40ms, p99: 160ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [count.words], messages: {count: 150, payload: words}, rate: 10/s, deadline: 60s}
script:
  - {id: full, at: 2s, do: disk-full, who: registry, for: 6s}
  - {id: die, at: 3s, do: crash, who: "count[1]"}
  - {id: back, at: 4s, do: restart, who: "step:die"}
expect:
  eventually:
    - {check: registered, servers: [count], within: 5s, after: full}
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
    - {check: goodput, job: main, least: 8/s, during: full}
