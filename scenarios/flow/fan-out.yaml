# What this proves: a message that is split into many parts is delivered once, complete and from a single attempt. The
# faults are:
# - A splitting instance crashes, so another instance splits the same messages again.
# - The link to one instance of the next stage is cut in one direction.
# - An instance that runs parts is frozen for longer than its peers wait.
# The ledger counts messages, not parts. Without execution numbers, the parts of two attempts would be mixed.
palm: scenario/1
name: fan-out
about: Lines are split into words while one splitting instance crashes and another is cut off.
runs: {worlds: [sim], seeds: {pinned: [3, 11], sweep: 200}}
clock: {limit: 120s, settle: 30s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {}, one: {}, two: {}, three: {}}
  servers:
    lines: {run: "../../examples/flow/words.py:Lines", hosts: [one, two], instances: 2, service: {lognormal: {p50: 2ms, p99: 10ms}}}
    words: {run: "../../examples/flow/words.py:Words", hosts: [two, three], instances: 2, service: {lognormal: {p50: 600us, p99: 6ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [lines.split, words.shout], messages: {count: 100, file: ../../examples/text/harbour.txt}, rate: 8/s, deadline: 60s}
script:
  - {id: die, when: {event: handling, server: lines, nth: 24}, do: crash, who: that, memory: lost}
  - {id: back, after: {step: die, plus: 3s}, do: restart, who: "step:die"}
  - {id: one-way, at: 6s, do: cut, link: "one -> three", for: 3s}
  - {id: stop, at: 12s, do: freeze, who: "words[0]", for: 4s}
expect:
  finally:
    - {check: exactly-once, job: main}
    - {check: results, job: main, file: words-of-100-lines.txt}
    - {check: drained, job: main}
    - {check: no-orphans}
  sometimes:
    - {seen: redelivered}
