# What this proves: a named job records each input exactly once, in the journal and in both kinds of sink, although its
# client is killed before and after commits, a server dies, a commit loses its reply, and the journal is down and full.
palm: scenario/1
name: durable-batch
about: A batch gives the result of a serial computation under crashes of its client, a server and the journal.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 65s, settle: 40s}
world:
  hosts: {edge: {}, one: {}, two: {}}
  servers:
    orders: {run: "batch.py:Orders", hosts: [one, two], service: {lognormal: {p50: 60ms, p99: 300ms}}}
programs:
  - {id: batch, host: edge, run: "batch.py:main"}
script:
  - {id: lost, at: 0s, do: intercept, effect: COMMIT, nth: 2, fault: lose-reply}
  - {id: kill, when: {event: handling, nth: 15}, do: client.crash, client: batch}
  - {id: torn, when: {event: handling, nth: 30}, do: intercept, effect: COMMIT, phase: after, nth: 3, fault: crash}
  - {id: die, when: {event: handling, nth: 45}, do: crash, who: that}
  - {id: back, after: {step: die, plus: 2s}, do: restart, who: "step:die"}
  - {id: down, when: {event: handling, nth: 60}, do: journal.down, for: 2s}
  - {id: unsaved, when: {event: handling, nth: 90}, do: intercept, effect: COMMIT, nth: 4, fault: crash}
  - {id: full, when: {event: handling, nth: 115}, do: journal.full, for: 3s}
