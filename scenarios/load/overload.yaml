# A server that can answer 50 calls per second gets 150. It still answers 90% of its capacity in time, and the other
# calls are rejected at once instead of expiring in a queue.
palm: scenario/1
name: load-overload
about: Calls with a deadline arrive at three times a server's capacity.
runs: {worlds: [sim], seeds: {pinned: [1, 2], sweep: 100}}
clock: {limit: 20s, settle: 5s}
world:
  hosts: {edge: {}, one: {}}
  servers:
    work: {run: "work.py:Work", hosts: [one], service: 100us}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 200us, p99: 1ms}}}
load:
  - {id: main, client: edge, route: [work.nap], messages: {count: 450, payload: numbers}, calls: true, rate: 150/s, deadline: 500ms}
expect:
  finally:
    - {check: goodput, job: main, least: 45/s}
    - {check: custom, run: "checks.py:excess_calls_are_rejected_at_once"}
    - {check: deadline-honest, job: main}
    - {check: no-orphans}
