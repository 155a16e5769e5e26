# What this proves: with retry_on=TimeoutError, a message whose first try exceeds the timeout is tried again and succeeds.
palm: scenario/1
name: timeout-retry
about: Every tenth message is too slow at its first try.
runs: {worlds: [sim], seeds: {pinned: [1, 2], sweep: 100}}
clock: {limit: 60s, settle: 15s}
world:
  hosts: {edge: , one: , two: }
  servers:
    pages: {run: "sick.py:Pages", hosts: [one, two], service: 10ms}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [pages.flaky], messages: {count: 100, payload: numbers}}
expect:
  finally:
    - {check: exactly-once, job: main}
    - {check: no-orphans}
