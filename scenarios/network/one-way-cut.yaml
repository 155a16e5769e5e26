# What this proves: a partition in only one direction loses no message, because the missing ones are resent. Without
# timed retries, they would never end.
palm: scenario/1
name: network-one-way-cut
about: One direction between two stages is cut, and then replies to the client are lost. All messages are delivered.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 80s, settle: 30s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    clean: {run: "../../examples/text/clean.py:Clean", hosts: [one], instances: 1, service: {lognormal: {p50: 8ms, p99: 40ms}}}
    count: {run: "../../examples/text/count.py:Count", hosts: [two, three], service: {lognormal: {p50: 20ms, p99: 80ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [clean.line, count.words], messages: {count: 125, payload: words}, rate: 10/s, deadline: 60s}
script:
  - {id: there, at: 3s, do: cut, link: "one -> two", for: 6s}
  - {id: answers, at: 9s, do: lose, link: "zone:b -> edge", chance: 50%, for: 2s}
expect:
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
  sometimes:
    - {seen: redelivered}
