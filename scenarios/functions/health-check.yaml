# What this proves: an instance whose health check fails gets no work, so no message fails while its database is gone.
palm: scenario/1
name: health-check
about: One of three instances loses its database for five seconds, and reports that.
runs: {worlds: [sim], seeds: {pinned: [1, 2], sweep: 100}}
clock: {limit: 60s, settle: 15s}
world:
  hosts: {edge: , one: , two: , three: }
  servers:
    shop: {run: "sick.py:Shop", hosts: [one, two, three], service: 40ms}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [shop.price], messages: {count: 300, payload: numbers}, rate: 30/s}
expect:
  finally:
    - {check: exactly-once, job: main}
    - {check: no-orphans}
