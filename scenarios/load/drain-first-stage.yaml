# An instance that drains returns the messages that it has not started to the client. None of them fails or runs twice.
palm: scenario/1
name: load-drain-first-stage
about: An instance drains while it holds at-most-once messages.
runs: {worlds: [sim], seeds: {pinned: [1, 2], sweep: 100}}
clock: {limit: 20s, settle: 5s}
world:
  hosts: {edge: {}, one: {}, two: {}}
  servers:
    work: {run: "work.py:Work", hosts: [one, two], service: 100us}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 200us, p99: 1ms}}}
load:
  - {id: main, client: edge, route: [work.once], messages: {count: 10, payload: numbers}}
script:
  - {id: drain, at: 750ms, do: drain, who: "work[0]"}
expect:
  finally:
    - {check: exactly-once, job: main}
    - {check: at-most-once, job: main}
    - {check: custom, run: "checks.py:draining_instance_starts_nothing"}
    - {check: no-orphans}
