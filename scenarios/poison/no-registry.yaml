# What this proves: a leader detects lost workers by their silence while the registry is down. A message that takes down
# every machine that runs it is therefore still dead-lettered after three failures, and the other messages are answered.
# If the leader relied on the registry, the message would wait and expire.
palm: scenario/1
name: poison-no-registry
about: During a registry outage, an empty message takes down three workers' machines and is then dead-lettered.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 120s, settle: 40s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    fragile: {run: "heavy.py:Heavy", hosts: [one, two, three], instances: 5, functions: [measure], service: {lognormal: {p50: 10ms, p99: 60ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [fragile.measure], messages: {count: 250, file: ../../examples/parallel/one_is_empty.txt}, rate: 10/s, deadline: 25s}
script:
  - {id: dark, at: 3s, do: registry.down, for: 40s}
  - {id: first, when: {event: mark, name: overload, server: fragile, nth: 1}, do: crash, who: that, memory: kept}
  - {id: second, when: {event: mark, name: overload, server: fragile, nth: 2}, do: crash, who: that, memory: kept}
  - {id: third, when: {event: mark, name: overload, server: fragile, nth: 3}, do: crash, who: that, memory: kept}
expect:
  finally:
    - {check: drained, job: main}
    - {check: no-orphans}
    - {check: goodput, job: main, least: 5.1/s, during: dark}
  sometimes:
    - {seen: dead-lettered, job: main, during: dark}
    - {seen: suspended, server: fragile, during: dark}
  never:
    - {seen: failed, job: main}
    - {seen: expired, job: main}
