# What this proves: a store primary that is cut off together with some clients acknowledges none of their writes by
# itself. The next primary answers them after the partition heals, and none is lost or applied twice. If a write were
# acknowledged before every in-sync replica has it, it would be lost when the other side takes over.
palm: scenario/1
name: store-minority
about: Writes to a primary that is cut off from its replicas are applied once, by the next primary.
runs: {worlds: [sim], seeds: {pinned: [5, 11], sweep: 200}}
clock: {limit: 120s, settle: 60s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, west: {zone: b}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    clean: {run: "examples/text/clean.py:Clean", hosts: [one, two, three]}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
  - {between: "one <-> registry", delay: {fixed: 50us}}
load:
  - {id: main, client: west, route: [clean.line], messages: {count: 120, payload: words}, rate: 8/s, deadline: 60s}
stores:
  - {id: kv, server: clean, clients: [edge, edge, west, west], operations: 64, keys: 2, pause: 150ms, timeout: 25s}
script:
  - {id: split, at: 4s, do: cut, link: "zone:a <-> zone:b", for: 9s}
  - {id: away, at: 4s, do: cut, link: "zone:a <-> registry", for: 9s}
expect:
  finally:
    - {check: linearizable, store: kv, model: register}
    - {check: exactly-once, job: main}
  sometimes:
    - {seen: elected, server: clean, during: away}
