# What this proves: when a second client takes over a named job, the first can no longer commit. The first is frozen
# with results in flight, so it does not notice the takeover until it resumes and tries to record them.
palm: scenario/1
name: durable-takeover
about: A frozen client resumes after another has taken over its job, and records nothing.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 20s, settle: 15s}
world:
  hosts: {edge: {}, spare: {}, one: {}, two: {}}
  servers:
    orders: {run: "batch.py:Orders", hosts: [one, two], service: {lognormal: {p50: 60ms, p99: 300ms}}}
programs:
  - {id: first, host: edge, run: "batch.py:until_taken_over"}
  - {id: second, host: spare, run: "batch.py:main", start: 2s}
script:
  - {id: pause, at: 1500ms, do: client.freeze, client: first, for: 1500ms}
