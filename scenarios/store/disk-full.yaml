# What this proves: while a store's disks are full, writes fail with a clear error, reads and ordinary messages
# continue, and no rejected write is reported as successful. All instances then crash together, and every acknowledged
# write survives. Finally, only the leader's disk is full. A store that ignored the error would acknowledge writes that
# are on no disk.
palm: scenario/1
name: store-disk-full
about: A store's disks are full. Writes fail with a clear error, messages continue, and no acknowledged write is lost.
runs: {worlds: [sim, real], seeds: {pinned: [5, 11], sweep: 200}}
clock: {limit: 90s, settle: 40s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    clean: {run: "examples/text/clean.py:Clean", hosts: [one, two, three], memory: durable}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [clean.line], messages: {count: 120, payload: words}, rate: 6/s, deadline: 60s}
stores:
  - {id: kv, server: clean, clients: [edge, edge], operations: 52, keys: 10, pause: 375ms, timeout: 25s}
script:
  - {id: full, at: 3s, do: disk-full, who: clean, for: 2s}
  - {id: die, after: {step: full, plus: 1900ms}, do: crash, who: clean, memory: lost}
  - {id: back, after: {step: die, plus: 1s}, do: restart, who: clean}
  - {id: leader, after: {step: back, plus: 9s}, do: disk-full, who: leader(clean), for: 2s}
expect:
  always:
    - {check: one-holder, server: clean}
  finally:
    - {check: linearizable, store: kv, model: register}
    - {check: exactly-once, job: main}
    - {check: goodput, job: main, least: 5/s, during: leader}
    - {check: no-orphans}
  sometimes:
    - {seen: refused, server: clean, during: full}
    - {seen: refused, server: clean, during: leader}
