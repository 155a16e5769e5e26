# What this proves: a 4 MB value replicates over a 10 Mbit/s link, although that takes 3.2 s, longer than the
# replication retry timeout. The replica receives it once and stays in sync, so all values survive the primary's crash.
# If each value were resent every second, and only the latest copy acknowledged, the copies would fill the link and the
# replica would never catch up.
palm: scenario/1
name: store-slow-link
about: A store replicates 4 MB values over a 10 Mbit/s link, and then its primary crashes.
runs: {worlds: [sim], seeds: {pinned: [1, 2], sweep: 200}}
clock: {limit: 120s, settle: 60s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: , one: , two: }
  servers:
    archive: {run: "archive.py:Archive", hosts: [one, two]}
links:
  - {between: "* <-> *", delay: 5ms, rate: 1250KB/s}
load:
  - {id: keep, client: edge, route: [archive.keep], messages: {count: 3, payload: numbers}, deadline: 30s}
  - {id: look, client: edge, route: [archive.look], messages: {count: 3, payload: numbers}, start: 45s}
script:
  - {id: die, at: 40s, do: crash, who: "leader(archive)", memory: lost}
expect:
  finally:
    - {check: exactly-once, job: keep}
    - {check: exactly-once, job: look}
