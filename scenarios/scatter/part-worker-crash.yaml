# What this proves: when two workers crash while running parts, a scatter or a gather, their work is reassigned with the
# same identities. Each message is gathered once with all its parts. Without reassignment, messages would wait for their
# parts until their deadlines.
palm: scenario/1
name: scatter-part-worker-crash
about: Two workers of a scatter-gather crash while running parts. Every message is still gathered completely.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 120s, settle: 40s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    words: {run: "examples/scatter/words.py:Words", hosts: [one, two, three], instances: 5, functions: [count], service: {lognormal: {p50: 5ms, p99: 20ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [words.count], messages: {count: 50, file: examples/text/harbour.txt}, rate: 4/s, deadline: 60s}
script:
  - {id: first, when: {event: answered, server: words, nth: 33}, do: crash, who: that, memory: lost}
  - {id: second, when: {event: handling, server: words, nth: 250}, do: crash, who: that, memory: lost}
  - {id: first-back, after: {step: first, plus: 9s}, do: restart, who: "step:first"}
  - {id: second-back, after: {step: second, plus: 9s}, do: restart, who: "step:second"}
expect:
  always:
    - {check: one-holder, server: words}
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
  sometimes:
    - {seen: lease-expired, server: words}
