# Backpressure must not deadlock a route that visits a server twice: the second visit frees the capacity that the first one
# waits for. Two instances can finish 100 such messages per second.
palm: scenario/1
name: load-twice
about: A route visits a server twice, and keeps both of its instances busy.
runs: {worlds: [sim], seeds: {pinned: [1, 2], sweep: 100}}
clock: {limit: 20s, settle: 5s}
world:
  hosts: {edge: {}, one: {}, two: {}}
  servers:
    work: {run: "work.py:Work", hosts: [one, two], service: 100us}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 200us, p99: 1ms}}}
load:
  - {id: main, client: edge, route: [work.on, work.nap], messages: {count: 100, payload: numbers}, start: 500ms}
expect:
  finally:
    - {check: goodput, job: main, least: 90/s}
    - {check: exactly-once, job: main}
    - {check: at-most-once, job: main}
    - {check: no-orphans}
