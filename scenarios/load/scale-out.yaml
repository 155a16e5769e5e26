# The messages of a job wait at their sender, so new instances get their share at once. One instance alone delivers two
# results per second; the ideal with three more after a second is 6.7.
palm: scenario/1
name: load-scale-out
about: Three instances join a running job at its second stage.
runs: {worlds: [sim], seeds: {pinned: [1, 2], sweep: 100}}
clock: {limit: 30s, settle: 5s}
world:
  hosts: {edge: {}, one: {}, two: {}}
  servers:
    front: {run: "work.py:Front", hosts: [one], service: 100us}
    work: {run: "work.py:Work", hosts: [two], service: 480ms}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 200us, p99: 1ms}}}
load:
  - {id: main, client: edge, route: [front.on, work.nap], messages: {count: 42, payload: numbers}}
script:
  - {id: more, at: 1s, do: scale, server: work, to: 4}
expect:
  finally:
    - {check: goodput, job: main, least: 6/s}
    - {check: exactly-once, job: main}
    - {check: at-most-once, job: main}
    - {check: no-orphans}
