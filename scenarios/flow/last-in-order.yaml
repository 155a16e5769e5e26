# What this proves: an ordered sink can scale up just before a job's last message, so that a new instance takes over the
# job. That instance holds the message until the previous one has ended, which it learns from the client's heartbeat
# because no later message arrives. Otherwise the message would wait for a retry, and at-most-once messages would fail.
palm: scenario/1
name: last-in-order
about: A new instance of an ordered sink receives only the last message of a job.
runs: {worlds: [sim], seeds: {pinned: [1, 2], sweep: 200}}
clock: {limit: 60s, settle: 50s}
world:
  hosts: {edge: , one: , two: , three: }
  servers:
    check: {run: "scenarios/flow/ledger.py:Check", hosts: [one, two, three], service: 25ms}
    ledger: {run: "scenarios/flow/ledger.py:Ledger", hosts: [one]}
load:
  - {id: main, client: edge, route: [check.order, ledger.write], messages: {count: 100, payload: numbers}, rate: 100/s, at_most_once: true}
script:
  - {id: more, at: 1008ms, do: scale, server: ledger, to: 8}
expect:
  finally:
    - {check: exactly-once, job: main}
