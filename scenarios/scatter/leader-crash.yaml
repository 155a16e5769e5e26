# What this proves: a scatter-gather survives two leader crashes, although partly gathered messages exist only in the
# leader. Clients resend their unfinished messages to the new leader, which scatters them again. Each part carries an
# execution number, so parts of two executions are never gathered together.
palm: scenario/1
name: scatter-leader-crash
about: A scatter-gather's leader crashes twice with partly gathered messages. Each is delivered once and complete.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 120s, settle: 40s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    words: {run: "examples/scatter/words.py:Words", hosts: [one, two, three], instances: 4, functions: [count], service: {lognormal: {p50: 5ms, p99: 20ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [words.count], messages: {count: 150, file: examples/text/harbour.txt}, rate: 10/s, deadline: 60s}
script:
  - {id: first, when: {event: answered, server: words, nth: 100}, do: crash, who: leader(words), memory: lost}
  - {id: first-back, after: {step: first, plus: 8s}, do: restart, who: "step:first"}
  - {id: second, at: 14s, do: crash, who: leader(words), memory: lost}
  - {id: second-back, after: {step: second, plus: 1s}, do: restart, who: "step:second"}
expect:
  always:
    - {check: one-holder, server: words}
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
    - {check: latency, job: main, p99: 2s}
  sometimes:
    - {seen: elected, server: words, during: first}
    - {seen: redelivered, job: main}
