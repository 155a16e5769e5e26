# What this proves: under random faults of the reducers, network and registry, a word count matches a serial count, and
# two leaders never act at once. Without timed retries, the messages on a crashed reducer would be missing.
palm: scenario/1
name: chaos-reduce
about: A word count under random faults.
runs: {worlds: [sim], seeds: {pinned: [1, 5], sweep: 200}}
clock: {limit: 120s, settle: 80s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    words: {run: "../reduce/counts.py:Words", hosts: [one, two], service: {lognormal: {p50: 2ms, p99: 12ms}}}
    count: {run: "../reduce/counts.py:Count", hosts: [one, two, three], instances: 3, service: {lognormal: {p50: 5ms, p99: 50ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [words.of, count.add], messages: {count: 180, file: ../../examples/text/harbour.txt}, rate: 10/s}
chaos:
  mix: {crash: 2, drain: 1, freeze: 2, busy: 1, drift: 1, jump-clock: 1, cut: 3, hold: 1, slow: 1, lose: 2, twice: 1, shuffle: 1, throttle: 1, reset: 2, registry.down: 1, registry.lose-quorum: 1, registry.change-leader: 1, registry.expire: 1, registry.compact: 1, registry.lag-watch: 1, registry.drop-watch: 1, disk-full: 1, registry.unsure: 1}
  swarm: true
  budget: {at-once: 2, total: 7, gap: 500ms}
  until: 18s
expect:
  always:
    - {check: one-holder, server: count, fenced: true}
  finally:
    - {check: results, job: main, file: ../reduce/words-of-180-lines.txt}
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
