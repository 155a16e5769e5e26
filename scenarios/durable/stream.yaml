# What this proves: each event changes its key's state and its windows exactly once and in source order, and each window
# has one result, although the client is killed before and after commits, an instance of each server dies, a commit
# loses its reply, and the journal is down and full.
palm: scenario/1
name: durable-stream
about: A keyed stream with windows gives the result of a serial computation under crashes of its client, servers and journal.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 115s, settle: 90s}
world:
  hosts: {edge: {}, one: {}, two: {}}
  servers:
    users: {run: "stream.py:Users", hosts: [one, two], service: {lognormal: {p50: 10ms, p99: 50ms}}}
    minutes: {run: "stream.py:Minutes", hosts: [one, two], service: {lognormal: {p50: 10ms, p99: 50ms}}}
programs:
  - {id: stream, host: edge, run: "stream.py:main"}
script:
  - {id: lost, when: {event: handling, nth: 6}, do: intercept, effect: COMMIT, nth: 2, fault: lose-reply}
  - {id: kill, when: {event: handling, nth: 36}, do: client.crash, client: stream}
  - {id: torn, when: {event: handling, nth: 66}, do: intercept, effect: COMMIT, phase: after, nth: 3, fault: crash}
  - {id: die, when: {event: handling, server: users, nth: 54}, do: crash, who: that}
  - {id: back, after: {step: die, plus: 2s}, do: restart, who: "step:die"}
  - {id: down, when: {event: handling, nth: 120}, do: journal.down, for: 2s}
  - {id: unsaved, when: {event: handling, nth: 144}, do: intercept, effect: COMMIT, nth: 2, fault: crash}
  - {id: gone, when: {event: handling, server: minutes, nth: 72}, do: crash, who: that}
  - {id: full, when: {event: handling, nth: 174}, do: journal.full, for: 3s}
