# A single call waits only for the running message, even at a later stage. If it were scheduled round-robin with the batch
# jobs, it would wait for one message of each client.
palm: scenario/1
name: load-calls-first
about: Calls of 20 ms take less than 60 ms while five clients run batch jobs.
runs: {worlds: [sim], seeds: {pinned: [1, 2], sweep: 100}}
clock: {limit: 20s, settle: 5s}
world:
  hosts: {edge: {}, caller: {}, one: {}, two: {}}
  servers:
    front: {run: "work.py:Front", hosts: [one], service: 100us}
    work: {run: "work.py:Work", hosts: [two], service: 100us}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 200us, p99: 1ms}}}
load:
  - {id: batch, client: edge, clients: 5, route: [front.on, work.nap], messages: {count: 30, payload: numbers}}
  - {id: main, client: caller, route: [front.on, work.nap], messages: {count: 15, payload: numbers}, calls: true, rate: 7/s, start: 500ms}
expect:
  finally:
    - {check: latency, job: main, p50: 45ms}
    - {check: exactly-once, job: main}
    - {check: no-orphans}
