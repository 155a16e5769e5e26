# What this proves: new instances of an ordered sink can take over a job from an old one. Each instance buffers messages
# that follow ones run by the other, and releases them when the client's heartbeat reports that those have ended.
# Otherwise they would wait for a retry, and at-most-once messages would fail.
palm: scenario/1
name: ordered-sink-moves
about: An ordered sink scales up under load and a new instance takes over the job. Nothing waits for a retry.
runs: {worlds: [sim, real], seeds: {pinned: [8, 9], sweep: 200}}
clock: {limit: 60s, settle: 40s}
world:
  hosts: {edge: , one: , two: , three: }
  servers:
    check: {run: "scenarios/flow/ledger.py:Check", hosts: [one, two, three], service: {lognormal: {p50: 20ms, p99: 200ms}}}
    ledger: {run: "scenarios/flow/ledger.py:Ledger", hosts: [one]}
load:
  - {id: main, client: edge, route: [check.order, ledger.write], messages: {count: 200, payload: numbers}, rate: 100/s, at_most_once: true}
script:
  - {id: more, at: 700ms, do: scale, server: ledger, to: 4}
  - {id: many, at: 1400ms, do: scale, server: ledger, to: 8}
expect:
  finally:
    - {check: exactly-once, job: main}
    - {check: latency, job: main, p99: 2s}
