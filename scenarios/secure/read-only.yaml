# What this proves: an instance of a secure cluster that loses permission to write its record stops being a member when
# its lease expires, and other instances take over its work. It rejoins automatically once it can write again. If it
# gave up after a rejected write, it would never rejoin.
palm: scenario/1
name: secure-read-only
about: An instance that cannot write its record is not a member, and rejoins as soon as it can.
runs: {worlds: [sim, real], seeds: {pinned: [3, 41], sweep: 200}}
clock: {limit: 40s, settle: 20s}
world:
  hosts: {edge: , one: , two: }
  servers:
    count: {run: "examples/text/count.py:Count", hosts: [one, two], service: {lognormal: {p50: 75ms, p99: 225ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [count.words], messages: {count: 240, payload: words}, rate: 20/s}
script:
  - {id: locked, at: 1s, do: secure}
  - {id: denied, at: 4s, do: read-only, who: "count[0]", for: 6s}
  - {id: lost, at: 5s, do: registry.expire, who: "count[0]"}
expect:
  eventually:
    - {check: registered, servers: [count], within: 4s, after: denied}
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
    - {check: custom, run: "checks.py:no_work_without_a_record"}
