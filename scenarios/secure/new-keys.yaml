# What this proves: in a secure cluster, a first-stage instance can restart on its old port with a new key while its old
# record still exists. The second stage admits the new key, and clients find the instance. If only the members at the
# time of the switch were admitted, everything that the new process forwards would be lost.
palm: scenario/1
name: secure-new-keys
about: After a restart, an instance's old key is invalid and its new key is accepted everywhere.
runs: {worlds: [sim, real], seeds: {pinned: [3, 41], sweep: 200}}
clock: {limit: 50s, settle: 25s}
world:
  hosts: {edge: , one: , two: , three: }
  servers:
    clean: {run: "examples/text/clean.py:Clean", hosts: [one], port: 7000, service: 5ms}
    count: {run: "examples/text/count.py:Count", hosts: [two, three], service: {lognormal: {p50: 15ms, p99: 75ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [clean.line, count.words], messages: {count: 100, payload: words}, rate: 10/s}
script:
  - {id: locked, at: 1s, do: secure}
  - {id: die, at: 4s, do: crash, who: clean}
  - {id: back, at: 4500ms, do: restart, who: clean}
expect:
  eventually:
    - {check: registered, servers: [clean, count], within: 6s, after: back}
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
