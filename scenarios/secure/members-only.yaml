# What this proves: in the default state of a cluster on a network, a client that alone loses the registry keeps
# working, even when a connection breaks after its lease has expired. Instances that forgot a client with its record
# would ignore it until the partition heals.
palm: scenario/1
name: secure-members-only
about: Instances admit only members, and a client that is cut off from the registry keeps working.
runs: {worlds: [sim, real], seeds: {pinned: [3, 41], sweep: 200}}
clock: {limit: 60s, settle: 20s}
world:
  members_only: true
  hosts: {edge: , one: , two: }
  servers:
    clean: {run: "examples/text/clean.py:Clean", host: one, service: {lognormal: {p50: 5ms, p99: 20ms}}}
    count: {run: "examples/text/count.py:Count", host: two, service: {lognormal: {p50: 3ms, p99: 15ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [clean.line, count.words], messages: {count: 360, payload: words}, rate: 20/s}
script:
  - {id: alone, at: 2s, do: cut, link: "edge <-> registry", for: 18s}
  - {id: broken, at: 11s, do: reset, link: "edge <-> one"}
expect:
  finally:
    - {check: exactly-once, job: main}
    - {check: goodput, job: main, least: 15/s, during: alone}
    - {check: no-orphans}
