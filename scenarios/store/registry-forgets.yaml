# What this proves: no acknowledged write is lost when the registry restarts empty, forgetting which replicas are in
# sync, and the store's primary has also crashed. The next primary, which may have no replica, copies the most advanced
# one. If it trusted the registry, it would start an empty store.
palm: scenario/1
name: store-registry-forgets
about: The registry loses its data and a store loses its primary. The remaining replicas are found again.
runs: {worlds: [sim, real], seeds: {pinned: [502, 5, 11], sweep: 200}}
clock: {limit: 90s, settle: 40s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    clean: {run: "examples/text/clean.py:Clean", hosts: [one, two, three], instances: 5}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [clean.line], messages: {count: 120, payload: words}, rate: 8/s, deadline: 60s}
stores:
  - {id: kv, server: clean, clients: [edge, edge, edge], operations: 48, keys: 2, pause: 250ms, timeout: 25s}
script:
  - {id: lost, at: 4s, do: registry.forget, for: 2s}
  - {id: die, at: 4500ms, do: crash, who: "leader(clean)"}
expect:
  eventually:
    - {check: converged, within: 10s, after: lost}
  finally:
    - {check: linearizable, store: kv, model: register}
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
