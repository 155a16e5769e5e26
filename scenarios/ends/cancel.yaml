# What this proves: each message ends exactly once when a cancellation races with the last replies. It is delivered or
# failed, whichever happens first. If the client did not check whether a message has already ended, a late reply would
# end it again.
palm: scenario/1
name: cancel
about: A job is cancelled while its last replies are in transit. Every message ends once, and nothing leaks.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 60s, settle: 20s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}}
  servers:
    clean: {run: "examples/text/clean.py:Clean", hosts: [one, two], functions: [line], service: {lognormal: {p50: 2ms, p99: 10ms}}}
    count: {run: "examples/text/count.py:Count", hosts: [one, two], functions: [words], service: {lognormal: {p50: 2ms, p99: 10ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 2ms, p99: 15ms}}}
load:
  - {id: main, client: edge, route: [clean.line, count.words], messages: {count: 150, file: examples/text/harbour.txt}}
script:
  - {id: stop, when: {event: handling, server: count, job: main, nth: 141}, do: cancel, job: main}
expect:
  finally:
    - {check: drained, job: main}
    - {check: no-orphans}
  sometimes:
    - {seen: delivered, job: main}
    - {seen: failed, job: main}
