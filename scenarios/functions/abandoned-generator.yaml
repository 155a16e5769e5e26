# What this proves: when the caller of a generator cancels its job, the generator is closed at its next yield. It would otherwise keep the only
# instance busy for 30 seconds, and the next caller would wait.
palm: scenario/1
name: abandoned-generator
about: A job is cancelled while its generator runs, and the next caller is served at once.
runs: {worlds: [sim], seeds: {pinned: [1, 2], sweep: 50}}
clock: {limit: 60s, settle: 10s}
world:
  hosts: {edge: , one: }
  servers:
    chat: {run: "streams.py:Chat", hosts: [one]}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: long, client: edge, route: [chat.essay], messages: {count: 1, payload: numbers}}
  - {id: next, client: edge, route: [chat.greet], messages: {count: 5, payload: numbers}, start: 2100ms}
script:
  - {id: leave, at: 2s, do: cancel, job: long}
expect:
  finally:
    - {check: exactly-once, job: next}
    - {check: latency, job: next, p50: 500ms}
    - {check: no-orphans}
