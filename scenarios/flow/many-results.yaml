# What this proves: a message can have 40,000 results, more than an instance of the next stage accepts at once. They are
# forwarded as capacity frees up. If they were all sent at once, the excess would be dropped or rejected, and the client
# would retry the whole message.
palm: scenario/1
name: flow-many-results
about: One message with 40,000 results passes through a second stage that accepts 16,384 at a time.
runs: {worlds: [sim, real], seeds: {pinned: [1], sweep: 5}}
clock: {limit: 60s, settle: 20s}
world:
  hosts: {edge: , one: , two: }
  servers:
    split: {run: "many.py:Many", hosts: [one], functions: [split]}
    take: {run: "many.py:Many", hosts: [two], functions: [take], service: 20us}
links:
  - {between: "* <-> *", delay: 400us}
load:
  - {id: main, client: edge, route: [split.split, take.take], messages: {count: 1, payload: numbers}}
expect:
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
  never: [{seen: busy, server: take}, {seen: redelivered, job: main}]
