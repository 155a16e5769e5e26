# What this proves: when an ordered sink drains, its buffered messages move to another instance immediately, even if
# they are at-most-once. If they were dropped, they would wait for a retry, and at-most-once messages would fail.
palm: scenario/1
name: ordered-sink-drains
about: Instances of an ordered sink drain under load. No buffered message is lost or waits for a retry.
runs: {worlds: [sim, real], seeds: {pinned: [3, 1], sweep: 200}}
clock: {limit: 60s, settle: 40s}
world:
  hosts: {edge: , one: , two: , three: }
  servers:
    check: {run: "scenarios/flow/ledger.py:Check", hosts: [one, two, three], service: {lognormal: {p50: 20ms, p99: 200ms}}}
    ledger: {run: "scenarios/flow/ledger.py:Ledger", hosts: [one, two, three]}
load:
  - {id: main, client: edge, route: [check.order, ledger.write], messages: {count: 200, payload: numbers}, rate: 100/s, at_most_once: true}
script:
  - {id: first, at: 700ms, do: drain, who: "ledger[0]"}
  - {id: second, at: 1400ms, do: drain, who: "ledger[1]"}
expect:
  finally:
    - {check: exactly-once, job: main}
    - {check: latency, job: main, p99: 2s}
