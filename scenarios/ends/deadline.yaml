# What this proves: messages whose deadline passes in a queue end as expired at the client, and are not run. If the
# instance did not check the deadline before starting a message, it would do work that nobody is waiting for.
palm: scenario/1
name: deadline
about: The load is twice the capacity, with a 3 s deadline per message. Late messages expire without running.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 60s, settle: 20s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}}
  servers:
    clean: {run: "examples/text/clean.py:Clean", hosts: [one], functions: [line], service: 1ms}
    count: {run: "examples/text/count.py:Count", hosts: [one, two], functions: [words], service: 200ms}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [clean.line, count.words], messages: {count: 200, file: examples/text/harbour.txt}, rate: 20/s, deadline: 3s}
expect:
  finally:
    - {check: drained, job: main}
    - {check: no-orphans}
  sometimes:
    - {seen: delivered, job: main}
    - {seen: expired, job: main}
  never:
    - {seen: failed, job: main}
    - {seen: redelivered, job: main}
