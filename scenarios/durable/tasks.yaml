# What this proves: each task is enqueued once and ends with its own result, although its client is killed after a commit,
# a dispatcher loses the reply to a claim, servers die with running tasks, and the journal is down and full.
palm: scenario/1
name: durable-tasks
about: Background tasks give the results of a serial computation under crashes of their client, the servers and the journal.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 65s, settle: 40s}
world:
  hosts: {edge: {}, one: {}, two: {}}
  servers:
    shop: {run: "tasks.py:Shop", hosts: [one, two], service: {lognormal: {p50: 200ms, p99: 600ms}}}
programs:
  - {id: web, host: edge, run: "tasks.py:main"}
script:
  - {id: torn, at: 0s, do: intercept, effect: COMMIT, server: web, phase: after, nth: 20, fault: crash}
  - {id: die, when: {event: handling, nth: 8}, do: crash, who: that}
  - {id: kill, when: {event: handling, nth: 14}, do: client.crash, client: web}
  - {id: back, after: {step: die, plus: 2s}, do: restart, who: "step:die"}
  - {id: down, when: {event: handling, nth: 22}, do: journal.down, for: 2s}
  - {id: again, when: {event: handling, nth: 30}, do: restart, who: that}
  - {id: full, when: {event: handling, nth: 38}, do: journal.full, for: 3s}
  - {id: lost, when: {event: handling, nth: 46}, do: intercept, effect: COMMIT, server: shop, fault: lose-reply}
