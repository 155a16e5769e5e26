# What this proves: calls that take the fast path at both ends are still resent if their answer is lost, and still run
# only once if a duplicate arrives during or after the call.
palm: scenario/1
name: calls-one-at-a-time
about: Single calls take the fast path. Frames are duplicated, and answers are lost. No call runs twice.
runs: {worlds: [sim], seeds: {pinned: [3], sweep: 200}}
clock: {limit: 60s, settle: 20s}
world:
  hosts: {edge: {}, one: {}, two: {}}
  servers:
    count: {run: "../../examples/text/count.py:Count", hosts: [one, two], service: {lognormal: {p50: 2ms, p99: 20ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [count.words], messages: {count: 200, payload: words}, calls: true, rate: 30/s, deadline: 60s}
script:
  - {id: doubled, at: 1s, do: twice, link: "edge -> *", chance: 50%, for: 3s}
  - {id: gone, at: 4s, do: lose, link: "* -> edge", chance: 30%, for: 1s}
expect:
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
    - {check: at-most-once, job: main}
  sometimes:
    - {seen: redelivered}
    - {seen: remembered, server: count}
