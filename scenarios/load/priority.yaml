# A job with a higher priority goes first, but a lower-priority job still gets a tenth of the capacity.
palm: scenario/1
name: load-priority
about: An urgent job overtakes a background job without starving it.
runs: {worlds: [sim], seeds: {pinned: [1, 2], sweep: 100}}
clock: {limit: 20s, settle: 5s}
world:
  hosts: {edge: {}, one: {}}
  servers:
    work: {run: "work.py:Work", hosts: [one], service: 100us}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 200us, p99: 1ms}}}
load:
  - {id: background, client: edge, route: [work.nap], messages: {count: 50, payload: numbers}, priority: -1}
  - {id: main, client: edge, route: [work.nap], messages: {count: 100, payload: numbers}, start: 300ms}
expect:
  finally:
    - {check: custom, run: "checks.py:background_gets_a_tenth"}
    - {check: exactly-once, job: background}
    - {check: exactly-once, job: main}
    - {check: no-orphans}
