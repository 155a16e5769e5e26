# What this proves: fragments shrink when a link slows down. On a fast link they grow to 1 MiB, which takes 2.6 s at 400
# KB/s, so both ends mistake the silence for a dead connection. The fragments then become small again, and every message
# arrives.
palm: scenario/1
name: network-slowing-link
about: A fast link slows down while it carries messages of 2 MB.
runs: {worlds: [sim], seeds: {pinned: [1, 2], sweep: 200}}
clock: {limit: 180s, settle: 60s}
world:
  hosts: {edge: , one: }
  servers:
    photos: {run: "photos.py:Photos", hosts: [one], service: 1ms}
links:
  - {between: "* <-> *", delay: 1ms, rate: 1GB/s}
load:
  - {id: main, client: edge, route: [photos.turn], messages: {count: 10, sizes: 2MB}, rate: 20/s, deadline: 80s}
script:
  - {id: slows, at: 300ms, do: throttle, link: "edge <-> one", rate: 400KB/s}
expect:
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
