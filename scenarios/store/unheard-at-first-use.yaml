# What this proves: a primary that can reach only the registry steps down, even if the store is being used for the first
# time and it has never contacted the other instances. It learns from the registry that they cannot reach it. Otherwise
# the first client would wait until the partition heals.
palm: scenario/1
name: store-unheard-at-first-use
about: A store's primary is unreachable at the store's first use. Another takes over long before the partition heals.
runs: {worlds: [sim], seeds: {pinned: [5, 11], sweep: 200}}
clock: {limit: 60s, settle: 30s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: b}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    clean: {run: "examples/text/clean.py:Clean", hosts: [one, two, three]}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
  - {between: "one <-> registry", delay: {fixed: 50us}}
load:
  - {id: main, client: edge, route: [clean.line], messages: {count: 40, payload: words}, rate: 4/s}
stores:
  - {id: kv, server: clean, clients: [edge, edge], operations: 64, keys: 2, pause: 150ms, timeout: 25s}
script:
  - {id: unheard, at: 1ms, do: cut, link: "zone:a <-> zone:b", for: 12s}
expect:
  always:
    - {check: one-holder, server: clean}
  finally:
    - {check: linearizable, store: kv, model: register}
    - {check: custom, run: "checks.py:no_operation_waits_for_the_heal"}
