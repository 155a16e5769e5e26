# A send window must cover the round trip as well as the queue. With one of 300 ms, a window for only 100 ms of work
# would leave the instance idle most of the time. It can finish 50 messages per second.
palm: scenario/1
name: load-long-link
about: A server stays busy behind links with 50 ms and 150 ms of latency.
runs: {worlds: [sim], seeds: {pinned: [1, 2], sweep: 100}}
clock: {limit: 30s, settle: 5s}
world:
  hosts: {edge: {}, near: {}, far: {}}
  servers:
    fifty: {run: "work.py:Work", hosts: [near], service: 100us}
    distant: {run: "work.py:Work", hosts: [far], service: 100us}
links:
  - {between: "* <-> *", delay: 200us}
  - {between: "edge <-> near", delay: 50ms}
  - {between: "edge <-> far", delay: 150ms}
load:
  - {id: main, client: edge, route: [fifty.nap], messages: {count: 200, payload: numbers}}
  - {id: slower, client: edge, route: [distant.nap], messages: {count: 300, payload: numbers}}
expect:
  finally:
    - {check: goodput, job: main, least: 43/s}
    - {check: goodput, job: slower, least: 30/s}
    - {check: exactly-once, job: main}
    - {check: no-orphans}
