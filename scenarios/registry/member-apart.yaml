# What this proves: clients leave an etcd leader that is cut off from the other members but still accepts connections.
# The other members elect a new leader. The isolated member eventually fails requests and ends its watches, so clients
# switch members and catch up within seconds. A watch that stayed would be stale until the partition healed.
palm: scenario/1
name: registry-member-apart
about: The registry's leader is cut off from the other members, and all clients fail over.
runs: {worlds: [sim], seeds: {pinned: [19, 3], sweep: 200}}
clock: {limit: 60s, settle: 20s}
world:
  registry: {members: 3, lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    count: {run: "../../examples/text/count.py:Count", hosts: [one, two, three], service: {lognormal: {p50: 25ms, p99: 100ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [count.words], messages: {count: 180, payload: words}, rate: 10/s, deadline: 60s}
script:
  - {id: apart, at: 2s, do: cut, link: "registry.leader <-> registry", for: 16s}
  - {id: die, at: 4s, do: crash, who: "count[0]"}
  - {id: back, at: 10s, do: restart, who: "step:die"}
expect:
  eventually:
    - {check: registered, servers: [count], within: 3s, after: back}
    - {check: converged, within: 3s, after: back}
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
  sometimes:
    - {seen: lease-expired, server: count}
