# What this proves: when an instance is frozen past its lease and replies after others have answered its messages, the
# client drops the duplicates and the instance rejoins. A client that accepted every reply would end messages twice.
palm: scenario/1
name: registered-worker-frozen
about: An instance is frozen past its lease. Its late replies are ignored.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 60s, settle: 20s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    count: {run: "../../examples/text/count.py:Count", hosts: [one, two, three], service: {lognormal: {p50: 10ms, p99: 40ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [count.words], messages: {count: 700, payload: words}, rate: 50/s, deadline: 60s}
script:
  - {id: stop, when: {event: handling, server: count, nth: 100}, do: freeze, who: that, for: 9s}
expect:
  eventually:
    - {check: registered, servers: [count], within: 10s, after: stop}
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
  sometimes:
    - {seen: lease-expired, server: count, during: stop}
    - {seen: redelivered, during: stop}
