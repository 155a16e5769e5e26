# A stage recalls the messages that wait behind a slow one, and sends them to an idle instance. The instance that returns
# them must not run them too, and must keep the one that it has started.
palm: scenario/1
name: load-recall
about: At-most-once messages of uneven length are recalled from the second stage.
runs: {worlds: [sim], seeds: {pinned: [1, 2], sweep: 100}}
clock: {limit: 20s, settle: 5s}
world:
  hosts: {edge: {}, one: {}, two: {}, three: {}}
  servers:
    front: {run: "work.py:Front", hosts: [edge], service: 100us}
    work: {run: "work.py:Work", hosts: [one, two, three], service: 100us}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 200us, p99: 1ms}}}
load:
  - {id: main, client: edge, route: [front.on, work.uneven], messages: {count: 120, payload: numbers}, at_most_once: true}
expect:
  finally:
    - {check: exactly-once, job: main}
    - {check: at-most-once, job: main}
    - {check: no-orphans}
