# The workload of `python -m bench sim_rate`: messages arrive at a fixed rate, with random delays and no faults.
# The check is that no message is lost.
palm: scenario/1
name: three-stages
about: A thousand messages a second through three servers for thirty seconds.
runs: {worlds: [sim], seeds: {pinned: [7]}}
clock: {limit: 60s, settle: 10s}
world:
  hosts: {edge: {}, one: {}, two: {}, three: {}}
  servers:
    first: {run: "../harness/servers.py:Bench", functions: [echo], hosts: [one, two], instances: 2, service: {lognormal: {p50: 500us, p99: 2ms}}}
    second: {run: "../harness/servers.py:Bench", functions: [echo], hosts: [two, three], instances: 4, service: {lognormal: {p50: 1ms, p99: 5ms}}}
    third: {run: "../harness/servers.py:Bench", functions: [echo], hosts: [three, one], instances: 2, service: {lognormal: {p50: 500us, p99: 2ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [first.echo, second.echo, third.echo], messages: {count: 30000, payload: numbers}, rate: 1000/s}
expect:
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
