# What this proves: when a worker crashes with slow messages, the remaining worker reruns them without stalling the
# server's other messages. They would stall if a message suspected of causing a crash had the worker to itself until it
# finished.
palm: scenario/1
name: butterfly-long-suspects
about: A worker crashes while running 15 s messages. The remaining worker reruns them alongside short ones.
runs: {worlds: [sim, real], seeds: {pinned: [1, 2], sweep: 200}}
clock: {limit: 60s, settle: 40s}
world:
  hosts: {edge: , one: , two: , three: }
  servers:
    prices: {run: "scenarios/butterfly/prices.py:Prices", hosts: [one, two, three], instances: 3, functions: [auction, of]}
load:
  - {id: long, client: edge, route: [prices.auction], messages: {count: 6, payload: numbers}}
  - {id: short, client: edge, route: [prices.of], messages: {count: 150, payload: numbers}, rate: 10/s}
script:
  - {id: die, when: {event: mark, name: auctions, server: prices, nth: 5}, do: crash, who: that}
expect:
  finally:
    - {check: exactly-once, job: long}
    - {check: exactly-once, job: short}
    - {check: latency, job: short, p99: 7s}
