# What this proves: with a fast source and a caller that spends 15 ms on each result, the messages in flight never
# exceed the window. Unread results count towards it, so memory stays flat however long the job is. Otherwise they would
# pile up.
palm: scenario/1
name: pressure-slow-sink
about: With a fast source, a fast server and a slow caller, the messages in flight never exceed the window.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 60s, settle: 20s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    count: {run: "../../examples/text/count.py:Count", hosts: [one, two, three], service: 1ms}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [count.words], messages: {count: 400, payload: words}, window: 64, takes: 15ms, deadline: 60s}
script:
  - {id: away, at: 3s, do: cut, link: "edge <-> three", for: 2s}
expect:
  always:
    - {check: bounded, what: main.in-flight, limit: 64}
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
