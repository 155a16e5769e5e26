# What this proves: functions that call their own server still get answers after a worker crashes while running some of
# them, leaving one worker. The messages suspected of causing the crash wait for nested calls that only the same worker
# can run. If a suspect had the worker to itself until it finished, they would deadlock.
palm: scenario/1
name: butterfly-calls-itself
about: A worker crashes while its functions call their own server. The remaining worker also runs their nested calls.
runs: {worlds: [sim, real], seeds: {pinned: [1, 2], sweep: 200}}
clock: {limit: 30s, settle: 25s}
world:
  hosts: {edge: , one: , two: , three: }
  servers:
    prices: {run: "scenarios/butterfly/prices.py:Prices", hosts: [one, two, three], instances: 3, functions: [offer, of]}
load:
  - {id: main, client: edge, route: [prices.offer], messages: {count: 40, payload: numbers}}
script:
  - {id: die, when: {event: mark, name: offers, server: prices, nth: 10}, do: crash, who: that}
expect:
  finally:
    - {check: exactly-once, job: main}
