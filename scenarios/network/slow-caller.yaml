# What this proves: when results are produced faster than a client's 40 Mbit/s link can carry them, they are queued and
# sent as the link frees up. The client receives all of them at the link's speed, and nothing is resent.
palm: scenario/1
name: network-slow-caller
about: A client whose link carries 5 MB per second receives a hundred results of 1 MB.
runs: {worlds: [sim], seeds: {pinned: [1, 2], sweep: 200}}
clock: {limit: 60s, settle: 30s}
world:
  hosts: {edge: , one: }
  servers:
    photos: {run: "photos.py:Photos", hosts: [one], service: 1ms}
links:
  - {between: "* <-> *", delay: 5ms, rate: 5MB/s}
load:
  - {id: large, client: edge, route: [photos.render], messages: {count: 100, payload: words}, rate: 400/s}
expect:
  finally:
    - {check: exactly-once, job: large}
    - {check: drained, job: large}
    - {check: latency, job: large, p99: 22s}
  never: [{seen: redelivered, job: large}]
