# What this proves: a poison message is also dead-lettered at the second stage, which the client does not send to
# directly. The first stage tells the client which messages went to the crashed instance. Otherwise the crashes could
# not be attributed to a message.
palm: scenario/1
name: poison-later-stage
about: An empty message crashes each second-stage instance that runs it. It is dead-lettered after three crashes.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 120s, settle: 40s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    clean: {run: "examples/text/clean.py:Clean", hosts: [one, two], functions: [line], service: 1ms}
    frail: {run: "examples/parallel/frail.py:Frail", hosts: [one, two, three], instances: 5, functions: [measure], service: {lognormal: {p50: 10ms, p99: 60ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [clean.line, frail.measure], messages: {count: 170, file: examples/parallel/one_is_empty.txt}, rate: 60/s}
expect:
  finally:
    - {check: drained, job: main}
    - {check: no-orphans}
  sometimes:
    - {seen: dead-lettered, job: main}
    - {seen: crashed, server: frail}
  never:
    - {seen: failed, job: main}
