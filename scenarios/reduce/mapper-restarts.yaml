# What this proves: a map-reduce counts each message once, although workers hold long spans of messages as Python
# objects. A worker is killed in the middle of a span, the leader is killed, and the next leader is frozen past its term.
# The counts, which pass through a later stage, still match a serial count.
palm: scenario/1
name: reduce-mapper-restarts
about: A worker and the leader of a map-reduce are killed during the job and restart empty.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 180s, settle: 60s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {}, one: {}, two: {}, three: {}}
  servers:
    words: {run: "counts.py:Words", hosts: [one, two], instances: 2, service: {lognormal: {p50: 1ms, p99: 5ms}}}
    count: {run: "counts.py:MapCount", hosts: [one, two, three], instances: 3, service: {lognormal: {p50: 60ms, p99: 300ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [count.add, words.line], messages: {count: 450, file: ../../examples/text/harbour.txt}, rate: 15/s}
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
