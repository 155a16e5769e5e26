# A retry goes to another instance, so a broken instance fails no message of a function that has retries. The sender is
# a client, a first stage, and the leader of a parallel server.
palm: scenario/1
name: load-outlier-with-retries
about: One instance of each server fails every message, and the function has two retries.
runs: {worlds: [sim], seeds: {pinned: [1, 2], sweep: 100}}
clock: {limit: 20s, settle: 5s}
world:
  hosts: {edge: {}, one: {}, two: {}, broken: {}}
  servers:
    front: {run: "work.py:Front", hosts: [edge], service: 100us}
    work: {run: "work.py:Work", hosts: [one, broken], service: 100us}
    parallel: {run: "work.py:ParallelWork", hosts: [one, two, broken], service: 100us}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 200us, p99: 1ms}}}
load:
  - {id: main, client: edge, route: [work.retried], messages: {count: 40, payload: numbers}, start: 1s}
  - {id: later, client: edge, route: [front.on, work.retried], messages: {count: 40, payload: numbers}, start: 1s}
  - {id: shared, client: edge, route: [parallel.retried], messages: {count: 40, payload: numbers}, start: 1s}
expect:
  finally:
    - {check: exactly-once, job: main}
    - {check: exactly-once, job: later}
    - {check: exactly-once, job: shared}
    - {check: no-orphans}
