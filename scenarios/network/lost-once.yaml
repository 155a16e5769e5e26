# What this proves: at-most-once messages that are lost in transit to a live instance do not hang. The client cannot
# know whether they ran, so they fail with FateUnknown within the time that three retries of an ordinary message would
# take.
palm: scenario/1
name: network-lost-once
about: At-most-once messages are lost in a partition. They fail, and the others are delivered.
runs: {worlds: [sim, real], seeds: {pinned: [1, 2], sweep: 200}}
clock: {limit: 50s, settle: 45s}
world:
  hosts: {edge: , one: }
  servers:
    check: {run: "scenarios/flow/ledger.py:Check", hosts: [one]}
load:
  - {id: main, client: edge, route: [check.order], messages: {count: 60, payload: numbers}, rate: 20/s, at_most_once: true}
script:
  - {id: away, at: 1s, do: cut, link: "edge -> one", for: 1s}
expect:
  finally:
    - {check: drained, job: main}
    - {check: at-most-once, job: main}
  sometimes: [{seen: failed, job: main}]
