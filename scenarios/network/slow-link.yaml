# What this proves: a 4 MB message can cross a 10 Mbit/s link, which takes 3.2 s. It is sent in fragments, because one
# large frame would look like a dead connection and never arrive. Its result takes just as long, which exceeds the retry
# timeout, but it is not resent, because the copies would crowd out other messages. Small messages from the same client
# wait behind at most one large message each way.
palm: scenario/1
name: network-slow-link
about: Messages of 4 MB share a 10 Mbit/s link with small messages.
runs: {worlds: [sim], seeds: {pinned: [1, 2], sweep: 200}}
clock: {limit: 120s, settle: 60s}
world:
  hosts: {edge: , one: }
  servers:
    photos: {run: "photos.py:Photos", hosts: [one], service: 1ms}
links:
  - {between: "* <-> *", delay: 5ms, rate: 1250KB/s}
load:
  - {id: large, client: edge, route: [photos.turn], messages: {count: 4, sizes: 4MB}}
  - {id: small, client: edge, route: [photos.turn], messages: {count: 100, payload: words}, rate: 10/s}
expect:
  finally:
    - {check: exactly-once, job: large}
    - {check: exactly-once, job: small}
    - {check: drained, job: large}
    - {check: latency, job: small, p99: 8s}
  never: [{seen: redelivered, job: large}]
