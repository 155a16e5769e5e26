# What this proves: a message that is folded into two different partial results counts only once. Replies are delayed by
# up to 20 s, so the client resends messages that were already folded, and then receives partial results that overlap.
# It accepts a partial result only if all its messages are still open. The final result has each message once and in
# order, which would not hold if partly overlapping results were accepted.
palm: scenario/1
name: reduce-ran-twice
about: Replies from reducers are reordered by seconds, so many messages are folded more than once.
runs: {worlds: [sim], seeds: {pinned: [5, 10], sweep: 200}}
clock: {limit: 180s, settle: 60s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {}, one: {}, two: {}, three: {}}
  servers:
    join: {run: "../../examples/reduce/words.py:Join", hosts: [one, two, three], instances: 3, service: {lognormal: {p50: 2ms, p99: 20ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [join.lines], messages: {count: 500, payload: numbers}, rate: 75/s}
script:
  - {id: crawl, at: 1s, do: slow, link: "* -> edge", by: {uniform: {low: 0s, high: 20s}}, for: 10s}
  - {id: overtake, at: 1s, do: shuffle, link: "* -> edge", chance: 0.9, for: 10s}
  - {id: again, at: 11s, do: twice, link: "* -> edge", chance: 0.5, for: 5s}
expect:
  finally:
    - {check: results, job: main, file: numbers-500.txt}
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
  sometimes:
    - {seen: redelivered, job: main}
