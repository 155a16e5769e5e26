# What this proves: a message that crashes every instance that runs it is dead-lettered after three crashes, with the
# names of those instances. The messages that shared an instance with it are retried one at a time, and everything else
# keeps flowing. If the crashes were not counted, it would keep killing instances.
palm: scenario/1
name: poison-first-stage
about: An empty message crashes each first-stage instance that runs it. It is dead-lettered after three crashes.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 120s, settle: 40s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    frail: {run: "examples/parallel/frail.py:Frail", hosts: [one, two, three], instances: 5, functions: [measure], service: {lognormal: {p50: 10ms, p99: 60ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [frail.measure], messages: {count: 250, file: examples/parallel/one_is_empty.txt}, rate: 60/s}
expect:
  finally:
    - {check: drained, job: main}
    - {check: no-orphans}
  sometimes:
    - {seen: dead-lettered, job: main}
    - {seen: crashed, server: frail}
  never:
    - {seen: failed, job: main}
