# What this proves: instances cope with an etcd that requires a password, expires idle tokens after 3 s, and rejects the
# password for 6 s. Expired tokens are replaced transparently, jobs continue, and failed registrations succeed once the
# password works again. An instance that kept its old token could not register again after losing its lease.
palm: scenario/1
name: registry-password
about: The registry expires tokens and rejects the password for a while. Running jobs continue.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 60s, settle: 20s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}, auth: {token: 3s}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    count: {run: "../../examples/text/count.py:Count", hosts: [one, two, three], service: {lognormal: {p50: 25ms, p99: 100ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [count.words], messages: {count: 180, payload: words}, rate: 10/s, deadline: 60s}
script:
  - {id: lost, at: 6s, do: registry.expire, who: "count[1]"}
  - {id: refused, at: 9s, do: registry.refuse, for: 6s}
  - {id: die, at: 10s, do: crash, who: "count[2]"}
  - {id: back, at: 11s, do: restart, who: "step:die"}
expect:
  eventually:
    - {check: registered, servers: [count], within: 4s, after: lost}
    - {check: registered, servers: [count], within: 5s, after: refused}
    - {check: converged, within: 5s, after: refused}
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
    - {check: goodput, job: main, least: 8/s, during: refused}
