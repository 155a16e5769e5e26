# What this proves: when an ordered sink crashes twice with many buffered messages, all of them go through the next
# instance in the order sent. Any of them may have caused the crash, so only a few are retried at a time. Those must
# include the earliest message, or the sink and the client would wait for each other.
palm: scenario/1
name: ordered-sink-dies
about: Two instances of an ordered sink crash in turn with buffered messages.
runs: {worlds: [sim, real], seeds: {pinned: [1, 2], sweep: 200}}
clock: {limit: 60s, settle: 45s}
world:
  hosts: {edge: , one: , two: , three: }
  servers:
    check: {run: "scenarios/flow/ledger.py:Check", hosts: [one, two]}
    ledger: {run: "scenarios/flow/ledger.py:Ledger", hosts: [one, two, three], service: 50ms}
load:
  - {id: main, client: edge, route: [check.order, ledger.write], messages: {count: 60, payload: numbers}, rate: 100/s}
script:
  - {id: die, when: {event: handling, server: ledger, nth: 8}, do: crash, who: that}
  - {id: die-again, when: {event: handling, server: ledger, nth: 16}, do: crash, who: that}
expect:
  finally: [{check: exactly-once, job: main}]
