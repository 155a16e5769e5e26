# What this proves: a secure cluster keeps working while the registry is down, and admits new keys afterwards. A
# first-stage instance restarts with a new key during the outage. The second stage is cut off for longer and finds the
# registry's history compacted, but lists the members again and admits the new keys, which are soon the only ones.
# Otherwise it would reject those instances until the next periodic comparison.
palm: scenario/1
name: secure-no-registry
about: Keys change while the registry is down. Known members keep working, and new ones are admitted afterwards.
runs: {worlds: [sim, real], seeds: {pinned: [3, 41], sweep: 200}}
clock: {limit: 60s, settle: 30s}
world:
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: a}, three: {zone: b}, four: {zone: b}}
  servers:
    clean: {run: "examples/text/clean.py:Clean", hosts: [one, two], service: {lognormal: {p50: 10ms, p99: 40ms}}}
    count: {run: "examples/text/count.py:Count", hosts: [three, four], service: {lognormal: {p50: 3ms, p99: 15ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [clean.line, count.words], messages: {count: 700, payload: words}, rate: 50/s}
script:
  - {id: locked, at: 1s, do: secure}
  - {id: away, at: 4s, do: registry.down, for: 4s}
  - {id: longer, at: 4s, do: cut, link: "zone:b <-> registry", for: 7s}
  - {id: die, at: 5s, do: crash, who: "clean[0]"}
  - {id: back, at: 6s, do: restart, who: "clean[0]"}
  - {id: more, at: 9s, do: scale, server: clean, to: 3}
  - {id: forgotten, at: 10s, do: registry.compact}
  - {id: alone, at: 12s, do: crash, who: "clean[1]"}
expect:
  finally:
    - {check: exactly-once, job: main}
    - {check: latency, job: main, p99: 5s}
    - {check: no-orphans}
    - {check: goodput, job: main, least: 40/s, during: away}
