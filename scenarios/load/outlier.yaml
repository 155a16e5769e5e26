# An instance that fails every message immediately always has free capacity, so it would get most of a job. Its sender ejects it instead. Here the
# sender is a client for one job, and a first stage for the other.
palm: scenario/1
name: load-outlier
about: One of three instances fails every message, and the function has no retries.
runs: {worlds: [sim], seeds: {pinned: [1, 2], sweep: 100}}
clock: {limit: 20s, settle: 5s}
world:
  hosts: {edge: {}, one: {}, two: {}, broken: {}}
  servers:
    front: {run: "work.py:Front", hosts: [edge], service: 100us}
    work: {run: "work.py:Work", hosts: [one, two, broken], service: 100us}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 200us, p99: 1ms}}}
load:
  - {id: main, client: edge, route: [work.nap], messages: {count: 400, payload: numbers}, start: 500ms}
  - {id: later, client: edge, route: [front.on, work.nap], messages: {count: 400, payload: numbers}, start: 500ms}
expect:
  finally:
    - {check: custom, run: "checks.py:at_most_5_percent_fail"}
    - {check: at-most-once, job: main}
    - {check: at-most-once, job: later}
    - {check: no-orphans}
