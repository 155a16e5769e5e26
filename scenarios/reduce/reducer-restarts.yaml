# What this proves: reducers hold no state that matters, because the client keeps the partial results. Reducers,
# including leaders, are killed during the job and restart empty, and one leader is frozen past its term. The counts
# still match a serial count. Words would be missing if the client discarded a payload before it had received a partial
# result that contains it.
palm: scenario/1
name: reduce-reducer-restarts
about: Every reducer of a word count, including the leader, is killed once during the job and restarts empty.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 180s, settle: 60s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {}, one: {}, two: {}, three: {}}
  servers:
    words: {run: "counts.py:Words", hosts: [one, two], instances: 2, service: {lognormal: {p50: 1ms, p99: 5ms}}}
    count: {run: "counts.py:Count", hosts: [one, two, three], instances: 3, service: {lognormal: {p50: 2ms, p99: 20ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [words.of, count.add], messages: {count: 450, file: ../../examples/text/harbour.txt}, rate: 15/s}
script:
  - {id: first, when: {event: handling, server: count, nth: 75}, do: crash, who: that, memory: lost}
  - {id: first-back, after: {step: first, plus: 6s}, do: restart, who: "step:first"}
  - {id: leader, at: 9s, do: crash, who: leader(count), memory: lost}
  - {id: leader-back, after: {step: leader, plus: 7s}, do: restart, who: "step:leader"}
  - {id: stop, at: 20s, do: freeze, who: leader(count), for: 8s}
expect:
  always:
    - {check: one-holder, server: count}
  finally:
    - {check: results, job: main, file: words-of-450-lines.txt}
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
  sometimes:
    - {seen: redelivered, job: main}
    - {seen: elected, server: count, during: stop}
