# What this proves: a cluster with passwords recovers from a restore of etcd. The restore starts etcd's log afresh, so
# etcd neither answers nor refuses requests with the old tokens. Every process must notice that, and log in again.
palm: scenario/1
name: registry-restored-with-passwords
about: An etcd that requires passwords is restored from a backup, and every process returns by itself.
runs: {worlds: [sim], seeds: {pinned: [3], sweep: 200}}
clock: {limit: 60s, settle: 20s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}, auth: {token: 300s}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    count: {run: "../../examples/text/count.py:Count", hosts: [one, two, three], service: 25ms}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [count.words], messages: {count: 100, payload: words}, rate: 5/s, deadline: 60s}
script:
  - {id: saved, at: 1s, do: registry.backup}
  - {id: new, at: 2s, do: restart, who: "count[1]"}
  - {id: lost, at: 5s, do: registry.forget, for: 1s}
expect:
  eventually:
    - {check: registered, servers: [count], within: 12s, after: lost}
    - {check: converged, within: 12s, after: lost}
  finally:
    - {check: exactly-once, job: main}
    - {check: no-orphans}
