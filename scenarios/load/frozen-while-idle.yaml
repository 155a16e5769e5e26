# Idle connections are closed, so no heartbeat shows that an instance has failed. A new connection gets no message
# until its instance has responded, and more instances are tried if none does.
palm: scenario/1
name: load-frozen-while-idle
about: Seven of eight instances of a second stage freeze while the cluster is idle.
runs: {worlds: [sim], seeds: {pinned: [1, 2], sweep: 100}}
clock: {limit: 40s, settle: 10s}
world:
  hosts: {edge: {}, one: {}, two: {}}
  servers:
    front: {run: "work.py:Front", hosts: [edge], service: 100us}
    work: {run: "work.py:Work", hosts: [one, two, two, two, two, two, two, two], service: 100us}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 200us, p99: 1ms}}}
load:
  - {id: before, client: edge, route: [front.on, work.on], messages: {count: 3, payload: numbers}, start: 1s}
  - {id: after, client: edge, route: [front.on, work.on], messages: {count: 100, payload: numbers}, start: 20s}
script:
  - {id: frozen, at: 19s, do: freeze, who: two, for: 4s}
expect:
  finally:
    - {check: latency, job: after, p99: 400ms}
    - {check: exactly-once, job: after}
    - {check: no-orphans}
