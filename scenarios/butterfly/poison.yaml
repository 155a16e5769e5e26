# What this proves: a message that crashes every worker that runs it is dead-lettered after three crashes, with the
# names of those workers. The messages that shared a worker with it are retried one at a time, and everything else keeps
# flowing. If a crashed worker's messages were simply requeued, the poison message would kill the last worker too.
palm: scenario/1
name: butterfly-poison
about: An empty message crashes each worker that runs it. It is dead-lettered after three crashes, and nothing else is lost.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 120s, settle: 40s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    fragile: {run: "examples/parallel/fragile.py:Fragile", hosts: [one, two, three], instances: 5, functions: [measure], service: {lognormal: {p50: 10ms, p99: 60ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [fragile.measure], messages: {count: 250, file: examples/parallel/one_is_empty.txt}, rate: 30/s}
expect:
  always:
    - {check: one-holder, server: fragile}
  finally:
    - {check: drained, job: main}
    - {check: no-orphans}
  sometimes:
    - {seen: dead-lettered, job: main}
    - {seen: crashed, server: fragile}
  never:
    - {seen: failed, job: main}
