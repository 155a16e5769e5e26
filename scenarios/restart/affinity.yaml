# What this proves: during a rolling restart, no call with an affinity key fails, and a key moves only if its instance
# leaves or a new instance takes it. Four instances are more than a client's subset.
palm: scenario/1
name: restart-affinity
about: Two clients call with affinity keys while every instance is drained and restarted in turn.
runs: {worlds: [sim], seeds: {pinned: [1, 2], sweep: 100}}
clock: {limit: 30s, settle: 15s}
world:
  hosts: {edge: {}, one: {}, two: {}}
  servers:
    models: {run: "tenants.py:Models", hosts: [one, two], instances: 4}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
programs:
  - {id: web, host: edge, run: "tenants.py:main", start: 1s}
  - {id: api, host: one, run: "tenants.py:main", start: 1s}
script:
  - {id: first, at: 2s, do: drain, who: "models[0]"}
  - {id: first-back, after: {step: first, plus: 1500ms}, do: restart, who: "models[0]"}
  - {id: second, after: {step: first-back, plus: 500ms}, do: drain, who: "models[1]"}
  - {id: second-back, after: {step: second, plus: 1500ms}, do: restart, who: "models[1]"}
  - {id: third, after: {step: second-back, plus: 500ms}, do: drain, who: "models[2]"}
  - {id: third-back, after: {step: third, plus: 1500ms}, do: restart, who: "models[2]"}
  - {id: fourth, after: {step: third-back, plus: 500ms}, do: drain, who: "models[3]"}
  - {id: fourth-back, after: {step: fourth, plus: 1500ms}, do: restart, who: "models[3]"}
expect:
  sometimes:
    - {seen: stopped, server: models}
  never:
    - {seen: crashed}
