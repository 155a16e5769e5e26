# What this proves: under random faults of the processes, disks, network and registry, a store stays linearizable and
# never has two active primaries. If the primary did not check its lease against its own clock, it would reply alongside
# its successor after a freeze.
palm: scenario/1
name: chaos-store
about: A server's store under random faults.
runs: {worlds: [sim], seeds: {pinned: [24, 106], sweep: 200}}
clock: {limit: 120s, settle: 80s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, west: {zone: b}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    clean: {run: "../../examples/text/clean.py:Clean", hosts: [one, two, three], memory: durable}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [clean.line], messages: {count: 100, payload: words}, rate: 5/s}
stores:
  - {id: kv, server: clean, clients: [edge, edge, west, west], operations: 60, keys: 4, pause: 160ms, timeout: 25s}
chaos:
  mix: {crash: 2, drain: 1, freeze: 2, busy: 1, drift: 1, jump-clock: 1, cut: 3, hold: 1, slow: 1, lose: 2, twice: 1, shuffle: 1, throttle: 1, reset: 2, registry.down: 1, registry.lose-quorum: 1, registry.change-leader: 1, registry.expire: 1, registry.compact: 1, registry.lag-watch: 1, registry.drop-watch: 1, disk-full: 1, registry.unsure: 1}
  swarm: true
  budget: {at-once: 2, total: 7, gap: 500ms}
  until: 18s
expect:
  always:
    - {check: one-holder, server: clean}
  finally:
    - {check: linearizable, store: kv, model: register}
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
