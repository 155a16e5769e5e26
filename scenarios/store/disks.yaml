# What this proves: a durable store loses no acknowledged write when all its instances crash together during commits,
# three times. An unacknowledged write may or may not survive. If a write were acknowledged before it is on the leader's
# disk, the next leader could start without it.
palm: scenario/1
name: store-disks
about: All instances of a durable store crash together during writes, three times. Acknowledged writes survive.
runs: {worlds: [sim], seeds: {pinned: [3, 4, 17], sweep: 200}}
clock: {limit: 90s, settle: 40s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    clean: {run: "examples/text/clean.py:Clean", hosts: [one, two, three], memory: durable}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [clean.line], messages: {count: 30, payload: words}, rate: 2/s, deadline: 60s}
stores:
  - {id: kv, server: clean, clients: [edge, edge, edge, edge, edge, edge], operations: 40, keys: 4, pause: 1ms, timeout: 25s}
script:
  - {id: first, when: {event: committing, server: clean, nth: 30}, do: crash, who: clean, memory: lost}
  - {id: first-back, after: {step: first, plus: 500ms}, do: restart, who: clean}
  - {id: second, when: {event: committing, server: clean, nth: 85}, do: crash, who: clean, memory: lost}
  - {id: second-back, after: {step: second, plus: 500ms}, do: restart, who: clean}
  - {id: third, when: {event: committing, server: clean, nth: 140}, do: crash, who: clean, memory: lost}
  - {id: third-back, after: {step: third, plus: 500ms}, do: restart, who: clean}
expect:
  finally:
    - {check: linearizable, store: kv, model: register}
    - {check: exactly-once, job: main}
    - {check: no-orphans}
  sometimes:
    - {seen: cut-short, server: clean, during: first}
    - {seen: cut-short, server: clean, during: second}
    - {seen: cut-short, server: clean, during: third}
