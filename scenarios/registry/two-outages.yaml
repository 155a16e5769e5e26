# What this proves: a store primary does not step down during two registry outages that are half a second apart and each
# shorter than a lease. An instance retries a failed renewal immediately instead of at the next interval, so it renews
# in the gap. Real clusters see this when etcd's leader crashes twice within 2 s.
palm: scenario/1
name: registry-two-outages
about: The registry is down twice with a short gap in between, and no leader steps down.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 60s, settle: 20s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    clean: {run: "../../examples/text/clean.py:Clean", hosts: [one, two, three], instances: 4, service: {lognormal: {p50: 100ms, p99: 300ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [clean.line], messages: {count: 70, payload: words}, rate: 5/s, deadline: 60s}
stores:
  - {id: kv, server: clean, clients: [edge, edge], operations: 60, keys: 4, pause: 200ms, timeout: 25s}
script:
  - {id: first, at: 7450ms, do: registry.down, for: 2200ms}
  - {id: second, at: 10200ms, do: registry.down, for: 1200ms}
expect:
  always:
    - {check: one-holder, server: clean}
  finally:
    - {check: linearizable, store: kv, model: register}
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
  never:
    - {seen: deposed, server: clean}
    - {seen: lease-expired, server: clean}
