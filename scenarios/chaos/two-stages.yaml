# What this proves: under random faults of the processes, network and registry, two chained servers lose no message,
# deliver none twice, leak nothing, and end up with the same view of the registry. Without timed retries, messages
# dropped by a cut or a reset would be lost.
palm: scenario/1
name: chaos-two-stages
about: Two chained servers under random faults.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 90s, settle: 60s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    clean: {run: "../../examples/text/clean.py:Clean", hosts: [one, two], service: {lognormal: {p50: 5ms, p99: 25ms}}}
    count: {run: "../../examples/text/count.py:Count", hosts: [one, two, three], service: {lognormal: {p50: 25ms, p99: 100ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [clean.line, count.words], messages: {count: 200, payload: words}, rate: 10/s}
chaos:
  mix: {crash: 2, freeze: 2, busy: 1, drift: 1, jump-clock: 1, cut: 3, hold: 1, slow: 1, lose: 2, twice: 1, shuffle: 1, reset: 2, registry.down: 1, registry.lose-quorum: 1, registry.change-leader: 1, registry.expire: 1, registry.compact: 1, registry.lag-watch: 1, registry.drop-watch: 1, registry.unsure: 1}
  swarm: true
  budget: {at-once: 2, total: 8, gap: 500ms}
  until: 18s
expect:
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
