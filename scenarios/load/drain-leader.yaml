# A leader numbers the attempts when it moves an at-most-once message between workers. If it then returns the message,
# its sender must continue from the leader's number. Otherwise a worker mistakes the next attempt for one that it has already
# rejected, drops it, and the message fails although it never ran.
palm: scenario/1
name: load-drain-leader
about: A leader drains after it has recalled at-most-once messages from its workers.
runs: {worlds: [sim], seeds: {pinned: [2, 7, 8], sweep: 100}}
clock: {limit: 30s, settle: 20s}
world:
  hosts: {edge: {}, one: {}, two: {}, three: {}}
  servers:
    front: {run: "work.py:Front", hosts: [edge], service: 100us}
    work: {run: "work.py:ParallelWork", hosts: [one, two, three], instances: 4, service: 100us}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 200us, p99: 1ms}}}
load:
  - {id: main, client: edge, route: [work.uneven], messages: {count: 100, payload: numbers}, at_most_once: true, start: 1s}
  - {id: later, client: edge, route: [front.on, work.uneven], messages: {count: 100, payload: numbers}, at_most_once: true, start: 1s}
script:
  - {id: drain, at: 2s, do: drain, who: "leader(work)"}
expect:
  finally:
    - {check: exactly-once, job: main}
    - {check: exactly-once, job: later}
    - {check: at-most-once, job: main}
    - {check: at-most-once, job: later}
    - {check: no-orphans}
