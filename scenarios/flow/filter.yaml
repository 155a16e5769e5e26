# What this proves: a message that is filtered out ends exactly once, although it has no result. The faults are:
# - Messages to the filter are lost for a while, and later its replies are.
# - The filtering instance crashes and restarts.
# The final ledger is exact: all messages count as delivered, most of them without a result.
palm: scenario/1
name: filter
about: Two branches filter messages while links drop frames and an instance crashes.
runs: {worlds: [sim], seeds: {pinned: [3, 11], sweep: 200}}
clock: {limit: 120s, settle: 30s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {}, one: {}, two: {}}
  servers:
    tee: {run: "../../examples/flow/words.py:Tee", hosts: [one], instances: 1}
    words: {run: "../../examples/flow/words.py:Words", hosts: [two], instances: 1, service: {lognormal: {p50: 2ms, p99: 12ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [tee.copy, {long: [words.long], short: [words.short, words.shout]}], messages: {count: 100, file: ../../examples/text/harbour.txt}, rate: 8/s, deadline: 60s}
script:
  - {id: there, at: 3s, do: cut, link: "one -> two", for: 3s}
  - {id: answers, at: 7s, do: cut, link: "two -> edge", for: 3s}
  - {id: die, when: {event: handling, server: words, nth: 200}, do: crash, who: that, memory: lost}
  - {id: back, after: {step: die, plus: 6s}, do: restart, who: "step:die"}
expect:
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
  sometimes:
    - {seen: redelivered}
