# What this proves: when half of the hosts are cut off from the other half and from the registry, their leases expire.
# After the partition heals, each of their instances registers again exactly once, and each message is delivered once.
# An instance that kept renewing an expired lease would never be discovered again.
palm: scenario/1
name: network-partition-and-heal
about: Half of the hosts are cut off from all others for 9 s, and then rejoin.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 60s, settle: 20s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    count: {run: "../../examples/text/count.py:Count", hosts: [one, two, three], service: {lognormal: {p50: 40ms, p99: 160ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [count.words], messages: {count: 175, payload: words}, rate: 10/s, deadline: 60s}
script:
  - {id: apart, at: 3s, do: cut, link: "zone:a <-> zone:b", for: 9s}
  - {id: deaf, at: 3s, do: cut, link: "zone:b <-> registry", for: 9s}
expect:
  eventually:
    - {check: registered, servers: [count], within: 8s, after: deaf}
    - {check: converged, within: 10s, after: deaf}
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
    - {check: stale-route, within: 3s}
  sometimes:
    - {seen: lease-expired, server: count, during: apart}
    - {seen: redelivered}
