# What this proves: reductions can be chained. Each group of 50 numbers is summed as soon as it is complete, and the
# sums continue as new messages that are concatenated at the end of the job. Neither stage waits for a timer, and the
# ledger gives each number the outcome of its sum. Meanwhile, reducers crash and the client's links lose frames.
palm: scenario/1
name: reduce-two-rounds
about: Sums of 50 messages are concatenated at the end, while instances of both stages crash and frames are lost.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 180s, settle: 60s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {}, one: {}, two: {}, three: {}}
  servers:
    sum: {run: "../../examples/reduce/words.py:Sum", hosts: [one, two, three], instances: 3, service: {lognormal: {p50: 2ms, p99: 20ms}}}
    join: {run: "../../examples/reduce/words.py:Join", hosts: [two, three], instances: 2, service: {lognormal: {p50: 2ms, p99: 20ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [sum.add, join.lines], messages: {count: 310, payload: numbers}, rate: 20/s}
script:
  - {id: sum-dies, at: 4s, do: crash, who: leader(sum), memory: lost}
  - {id: sum-back, after: {step: sum-dies, plus: 3s}, do: restart, who: "step:sum-dies"}
  - {id: drop, at: 11s, do: lose, link: "edge <-> *", chance: 0.5, for: 3s}
  - {id: join-dies, at: 9s, do: crash, who: leader(join), memory: lost}
  - {id: join-back, after: {step: join-dies, plus: 3s}, do: restart, who: "step:join-dies"}
expect:
  finally:
    - {check: results, job: main, file: sums-of-310.txt}
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
  sometimes:
    - {seen: redelivered, job: main}
    - {seen: elected, server: join}
