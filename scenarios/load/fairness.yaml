# An instance divides its time among clients, not among jobs. Otherwise a client could take more by starting more jobs.
palm: scenario/1
name: load-fairness
about: A client with one job gets as much of a server as a client with three.
runs: {worlds: [sim], seeds: {pinned: [1, 2], sweep: 100}}
clock: {limit: 20s, settle: 5s}
world:
  hosts: {greedy: {}, modest: {}, one: {}}
  servers:
    work: {run: "work.py:Work", hosts: [one], service: 100us}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 200us, p99: 1ms}}}
load:
  - {id: first, client: greedy, route: [work.nap], messages: {count: 30, payload: numbers}}
  - {id: second, client: greedy, route: [work.nap], messages: {count: 30, payload: numbers}}
  - {id: third, client: greedy, route: [work.nap], messages: {count: 30, payload: numbers}}
  - {id: single, client: modest, route: [work.nap], messages: {count: 80, payload: numbers}}
expect:
  finally:
    - {check: custom, run: "checks.py:clients_get_equal_shares"}
    - {check: exactly-once, job: single}
    - {check: no-orphans}
