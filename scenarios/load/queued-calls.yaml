# What this proves: a call that waits behind another client's call moves to an instance with a free slot, and still runs
# once. There are more instances than callers, so no call needs to wait.
palm: scenario/1
name: load-queued-calls
about: Calls of 20 ms take less than 90 ms while three other clients make calls of 500 ms.
runs: {worlds: [sim], seeds: {pinned: [1, 2], sweep: 100}}
clock: {limit: 30s, settle: 5s}
world:
  hosts: {edge: {}, other: {}, one: {}, two: {}, three: {}, four: {}, five: {}}
  servers:
    work: {run: "work.py:Work", hosts: [one, two, three, four, five], service: 100us}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 200us, p99: 400us}}}
load:
  - {id: slow, client: other, clients: 3, route: [work.once], messages: {count: 12, payload: numbers}, calls: true, window: 1}
  - {id: main, client: edge, route: [work.nap], at_most_once: true, messages: {count: 100, payload: numbers}, calls: true, window: 1, start: 3s}
expect:
  finally:
    - {check: latency, job: main, p99: 90ms}
    - {check: exactly-once, job: main}
    - {check: at-most-once, job: main}
