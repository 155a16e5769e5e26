# A client and a first stage connect to only a few of eight instances each. The client must be referred to the instances
# that hold its messages, or their results would never arrive, and the subsets must grow when a burst of messages comes.
palm: scenario/1
name: load-subsets
about: Sequential messages and then a burst cross two servers with eight instances each.
runs: {worlds: [sim], seeds: {pinned: [1], sweep: 100}}
clock: {limit: 20s, settle: 5s}
world:
  hosts: {edge: {}, one: {}, two: {}}
  servers:
    front: {run: "work.py:Front", hosts: [one], instances: 8, service: 100us}
    work: {run: "work.py:Work", hosts: [two], instances: 8, service: 180ms}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 200us, p99: 1ms}}}
load:
  - {id: sequential, client: edge, route: [front.on, work.nap], messages: {count: 30, payload: numbers}, window: 1, start: 1s}
  - {id: burst, client: edge, route: [work.nap], messages: {count: 48, payload: numbers}, start: 8s}
expect:
  finally:
    - {check: goodput, job: sequential, least: 4/s}
    - {check: goodput, job: burst, least: 30/s}
    - {check: exactly-once, job: sequential}
    - {check: at-most-once, job: sequential}
    - {check: no-orphans}
