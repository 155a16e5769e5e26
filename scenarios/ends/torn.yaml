# What this proves: when a generator raises after it has yielded, its message fails, and none of its results reach the
# caller or the next stage. All other messages are delivered, even though an instance crashes. If results were forwarded
# as they are yielded, the next stage would process incomplete output.
palm: scenario/1
name: torn
about: A generator yields and then raises for some messages. Those fail as a whole, and the others are delivered.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 60s, settle: 20s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}}
  servers:
    torn: {run: "examples/source/torn.py:Torn", hosts: [one, two], functions: [words], service: {lognormal: {p50: 30ms, p99: 60ms}}}
    clean: {run: "examples/text/clean.py:Clean", hosts: [one, two], functions: [line], service: 1ms}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [torn.words, clean.line], messages: {count: 72, file: examples/text/harbour.txt}, rate: 30/s}
script:
  - {id: die, when: {event: handling, server: torn, nth: 30}, do: crash, who: that}
  - {id: back, after: {step: die, plus: 2s}, do: restart, who: "step:die"}
expect:
  finally:
    - {check: results, job: main, file: words-of-whole-lines.txt}
    - {check: drained, job: main}
    - {check: no-orphans}
  sometimes:
    - {seen: failed, job: main}
    - {seen: delivered, job: main}
    - {seen: redelivered, job: main}
