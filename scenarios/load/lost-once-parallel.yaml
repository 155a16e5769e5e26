# At-most-once messages are never sent again, so the leader must notice when one is lost between it and a worker. The
# message then fails with `FateUnknown`. Otherwise it would occupy the worker's send window until its client gives up.
palm: scenario/1
name: load-lost-once-parallel
about: A leader and its only worker lose at-most-once messages and answers in a short partition.
runs: {worlds: [sim], seeds: {pinned: [1, 2], sweep: 100}}
clock: {limit: 40s, settle: 30s}
world:
  hosts: {edge: {}, one: {}, two: {}}
  servers:
    work: {run: "work.py:ParallelWork", hosts: [one, two], service: 100us}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 200us, p99: 1ms}}}
load:
  - {id: main, client: edge, route: [work.once], messages: {count: 6, payload: numbers}, start: 1s}
script:
  - {id: apart, at: 1750ms, do: cut, link: "one <-> two", for: 500ms}
expect:
  eventually:
    - {check: drained, job: main, within: 25s, after: apart}
  finally:
    - {check: at-most-once, job: main}
    - {check: no-orphans}
  sometimes:
    - {seen: failed, job: main}
