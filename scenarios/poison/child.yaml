# What this proves: a message that crashes the process running it costs three child processes, and no instance. If the
# crashes were not counted, it would keep killing children.
palm: scenario/1
name: poison-child
about: An empty message crashes each child process that runs it. It is dead-lettered after three crashes.
runs: {worlds: [sim, real], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 120s, settle: 40s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}}
  servers:
    sturdy: {run: "examples/parallel/frail.py:Sturdy", hosts: [one, two], functions: [measure], service: {lognormal: {p50: 10ms, p99: 60ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [sturdy.measure], messages: {count: 170, file: examples/parallel/one_is_empty.txt}, rate: 60/s}
expect:
  finally:
    - {check: drained, job: main}
    - {check: no-orphans}
  sometimes:
    - {seen: dead-lettered, job: main}
  never:
    - {seen: failed, job: main}
    - {seen: crashed, server: sturdy}
