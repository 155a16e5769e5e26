# Recalls, drains and retries send messages back to an earlier stage or to a leader, which sends them elsewhere. A
# duplicate or late copy of a message, or of its return, must not run an at-most-once function twice. A lost one must
# not lose a message of another job.
palm: scenario/1
name: load-returns-on-bad-links
about: Messages are recalled, returned and retried while frames are duplicated, reordered and lost.
runs: {worlds: [sim], seeds: {pinned: [1, 2], sweep: 100}}
clock: {limit: 120s, settle: 100s}
world:
  hosts: {edge: {}, one: {}, two: {}, three: {}}
  servers:
    front: {run: "work.py:Front", hosts: [edge], instances: 2, service: 100us}
    work: {run: "work.py:Work", hosts: [one, two, three], instances: 6, service: 100us}
    parallel: {run: "work.py:ParallelWork", hosts: [one, two, three], instances: 4, service: 100us}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 200us, p99: 1ms}}}
load:
  - {id: later-once, client: edge, route: [front.on, work.uneven], messages: {count: 90, payload: numbers}, at_most_once: true, start: 1s}
  - {id: later, client: edge, route: [front.on, work.flaky], messages: {count: 60, payload: numbers}, start: 1s}
  - {id: shared-once, client: edge, route: [parallel.uneven], messages: {count: 90, payload: numbers}, at_most_once: true, start: 1s}
  - {id: shared, client: edge, route: [parallel.flaky], messages: {count: 60, payload: numbers}, start: 1s}
script:
  - {id: doubled, at: 1s, do: twice, link: "* <-> *", chance: 60%, for: 6s}
  - {id: reordered, at: 1s, do: shuffle, link: "* <-> *", chance: 30%, for: 6s}
  - {id: lost, at: 1500ms, do: lose, link: "two <-> *", chance: 10%, for: 1s}
  - {id: reset, at: 2s, do: reset, link: "three <-> *"}
  - {id: drain, at: 1800ms, do: drain, who: "work[0]"}
  - {id: drain-parallel, at: 2200ms, do: drain, who: "one(parallel)"}
expect:
  finally:
    - {check: at-most-once, job: later-once}
    - {check: at-most-once, job: shared-once}
    - {check: drained, job: later-once}
    - {check: drained, job: shared-once}
    - {check: exactly-once, job: later}
    - {check: exactly-once, job: shared}
    - {check: no-orphans}
