# What this proves: both instances that hold the store are drained just after their replacement has started, and copying the store takes
# two seconds. They stay until the new instance has a complete replica, so nothing is lost.
palm: scenario/1
name: store-handover
about: The only two replicas are drained while a new instance is still copying the store.
runs: {worlds: [sim], seeds: {pinned: [1, 2], sweep: 200}}
clock: {limit: 90s, settle: 40s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: , one: , two: , three: }
  servers:
    archive: {run: "archive.py:Archive", hosts: [one, two, three]}
links:
  - {between: "* <-> *", delay: 5ms, rate: 4000KB/s}
load:
  - {id: keep, client: edge, route: [archive.keep], messages: {count: 2, payload: numbers}, start: 3s, deadline: 30s}
  - {id: look, client: edge, route: [archive.look], messages: {count: 2, payload: numbers}, start: 35s}
script:
  - {id: absent, at: 1s, do: drain, who: "archive[2]"}
  - {id: replacement, at: 15s, do: restart, who: "archive[2]"}
  - {id: first, at: 15500ms, do: drain, who: "archive[0]"}
  - {id: second, at: 15500ms, do: drain, who: "archive[1]"}
expect:
  finally:
    - {check: exactly-once, job: keep}
    - {check: exactly-once, job: look}
