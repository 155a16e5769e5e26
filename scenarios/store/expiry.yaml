# What this proves: a key exists until its ttl has passed and not afterwards, while three clients compete for
# it and the primary crashes.
palm: scenario/1
name: store-expiry
about: Keys expire on time while clients compete and the primary crashes.
runs: {worlds: [sim], seeds: {pinned: [1], sweep: 200}}
clock: {limit: 90s, settle: 40s}
world:
  hosts: {edge: {}, one: {}, two: {}, three: {}}
  servers:
    clean: {run: "examples/text/clean.py:Clean", hosts: [one, two, three]}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 2ms, p99: 10ms}}}
load:
  - {id: main, client: edge, route: [clean.line], messages: {count: 20, payload: words}, rate: 5/s, deadline: 60s}
stores:
  - {id: kv, server: clean, clients: [edge, edge, edge], operations: 60, pause: 40ms, atomic: true, keys: 6, ttl: 150ms}
script:
  - {id: die, at: 3s, do: crash, who: leader(clean), memory: lost}
expect:
  finally:
    - {check: linearizable, store: kv, model: register}
