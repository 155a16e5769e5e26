# What this proves: revoking a client in the middle of a job takes effect within a second, even on established
# connections, and does not affect other clients. Instances that ignored the deleted record would keep running its
# messages.
palm: scenario/1
name: secure-revoked
about: A client that is revoked during a job is cut off within a second, and other clients are not affected.
runs: {worlds: [sim, real], seeds: {pinned: [3, 41], sweep: 200}}
clock: {limit: 40s, settle: 20s}
world:
  hosts: {edge: , elsewhere: , one: , two: }
  servers:
    count: {run: "examples/text/count.py:Count", hosts: [one, two], service: {lognormal: {p50: 8ms, p99: 38ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [count.words], messages: {count: 160, payload: words}, rate: 20/s}
  - {id: revoked, client: elsewhere, route: [count.words], messages: {count: 160, payload: words}, rate: 20/s, deadline: 3s}
script:
  - {id: locked, at: 1s, do: secure}
  - {id: out, at: 4s, do: revoke, job: revoked}
expect:
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: revoked}
    - {check: custom, run: "checks.py:cut_off_within_a_second"}
