# An ordered sink cannot return messages to the stage before it, so it tells their client that it is full. The refusal
# names the stage and the attempt. The client then asks the instance that has already run the first stage, which answers
# from its dedup table. Any other instance would run an at-most-once message again.
palm: scenario/1
name: pressure-full-sink
about: An ordered sink refuses at-most-once messages repeatedly, and no stage runs twice.
runs: {worlds: [sim], seeds: {pinned: [1, 2], sweep: 200}}
clock: {limit: 40s, settle: 20s}
world:
  hosts: {edge: {}, one: {}, two: {}}
  servers:
    clean: {run: "examples/text/clean.py:Clean", hosts: [one, two], service: 100us}
    ledger: {run: "scenarios/flow/ledger.py:Ledger", hosts: [two], service: 50ms, options: {max_in_flight: 4}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [clean.line, ledger.write], messages: {count: 40, payload: words}, at_most_once: true, rate: 100/s}
expect:
  finally:
    - {check: exactly-once, job: main}
    - {check: at-most-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
  sometimes:
    - {seen: busy, server: ledger}
