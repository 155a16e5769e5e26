# What this proves: startup order does not matter. A client that starts before any instance of its server waits and then
# runs its whole job, and a client that starts later is served just as quickly. A client that looked up its servers only
# once would wait forever.
palm: scenario/1
name: registered-late-start
about: One client starts before its server, and another starts in the middle of that client's job.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 60s, settle: 20s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    count: {run: "../../examples/text/count.py:Count", hosts: [one, two, three], service: {lognormal: {p50: 30ms, p99: 120ms}}, start: 5s}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [count.words], messages: {count: 100, payload: words}, rate: 20/s, deadline: 60s}
  - {id: second, client: one, route: [count.words], messages: {count: 67, payload: words}, rate: 20/s, start: 8s, deadline: 60s}
script:
  - {id: cut, at: 9s, do: cut, link: "one -> two", for: 2s}
expect:
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
    - {check: exactly-once, job: second}
    - {check: drained, job: second}
