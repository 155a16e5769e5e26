# What this proves: under random faults of the processes, network and registry, each message is gathered once with all
# its parts, and two leaders never act at once. If a lost worker's parts were not reassigned, their messages would wait
# forever.
palm: scenario/1
name: chaos-scatter
about: A scatter-gather under random faults.
runs: {worlds: [sim], seeds: {pinned: [3, 4], sweep: 200}}
clock: {limit: 90s, settle: 60s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    words: {run: "../../examples/scatter/words.py:Words", hosts: [one, two, three], instances: 4, functions: [count], service: {lognormal: {p50: 17ms, p99: 67ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [words.count], messages: {count: 60, file: ../../examples/text/harbour.txt}, rate: 3/s}
chaos:
  mix: {crash: 2, drain: 1, freeze: 2, busy: 1, drift: 1, jump-clock: 1, cut: 3, hold: 1, slow: 1, lose: 2, twice: 1, shuffle: 1, throttle: 1, reset: 2, registry.down: 1, registry.lose-quorum: 1, registry.change-leader: 1, registry.expire: 1, registry.compact: 1, registry.lag-watch: 1, registry.drop-watch: 1, disk-full: 1, registry.unsure: 1}
  swarm: true
  budget: {at-once: 2, total: 7, gap: 500ms}
  until: 18s
expect:
  always:
    - {check: one-holder, server: words, fenced: true}
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
