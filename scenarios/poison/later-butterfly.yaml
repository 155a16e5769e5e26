# What this proves: a poison message is also dead-lettered when the second stage is a ButterflyServer, whose leader
# counts the crashes of its workers.
palm: scenario/1
name: poison-later-butterfly
about: An empty message crashes the workers of a second-stage ButterflyServer. It is dead-lettered after three crashes.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 120s, settle: 40s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    clean: {run: "examples/text/clean.py:Clean", hosts: [one, two], functions: [line], service: 1ms}
    fragile: {run: "examples/parallel/fragile.py:Fragile", hosts: [one, two, three], instances: 7, functions: [measure], service: {lognormal: {p50: 10ms, p99: 60ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [clean.line, fragile.measure], messages: {count: 170, file: examples/parallel/one_is_empty.txt}, rate: 30/s}
expect:
  finally:
    - {check: drained, job: main}
    - {check: no-orphans}
  sometimes:
    - {seen: dead-lettered, job: main}
    - {seen: crashed, server: fragile}
  never:
    - {seen: failed, job: main}
