# What this proves: an instance of a second stage whose function never returns returns the messages queued behind it, and accepts no more. The
# other instance runs them, so the job ends and later messages are not delayed.
palm: scenario/1
name: hung
about: One of two instances hangs past its timeout in the middle of a job.
runs: {worlds: [sim], seeds: {pinned: [1, 2], sweep: 100}}
clock: {limit: 60s, settle: 15s}
world:
  hosts: {edge: , one: , two: }
  servers:
    front: {run: "sick.py:Front", hosts: [one]}
    pages: {run: "sick.py:Pages", hosts: [one, two], service: 20ms}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [front.check, pages.fetch], messages: {count: 200, payload: numbers}, deadline: 20s}
  - {id: stuck, client: edge, route: [pages.silent], messages: {count: 1, payload: numbers}, start: 1s}
  - {id: later, client: edge, route: [front.check, pages.fetch], messages: {count: 100, payload: numbers}, rate: 25/s, start: 8s, deadline: 5s}
expect:
  finally:
    - {check: exactly-once, job: main}
    - {check: exactly-once, job: later}
    - {check: latency, job: later, p99: 100ms}
  sometimes:
    - {seen: failed, job: stuck}
