# What this proves: duplicated and reordered frames on every link of a two-stage route are harmless. Each message runs
# once per stage and is delivered once. A server without a dedup table would run duplicates again.
palm: scenario/1
name: network-doubled-and-reordered
about: A fifth of all frames are duplicated and a fifth are reordered. No message runs twice.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 60s, settle: 20s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    clean: {run: "../../examples/text/clean.py:Clean", hosts: [one], instances: 1, service: {lognormal: {p50: 5ms, p99: 25ms}}}
    count: {run: "../../examples/text/count.py:Count", hosts: [one, two, three], service: {lognormal: {p50: 25ms, p99: 100ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [clean.line, count.words], messages: {count: 200, payload: words}, rate: 24/s, deadline: 60s}
script:
  - {id: doubled, at: 1s, do: twice, link: "* <-> *", chance: 20%, for: 7s}
  - {id: mixed, at: 2s, do: shuffle, link: "* <-> *", chance: 20%, for: 7s}
expect:
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
    - {check: at-most-once, job: main}
