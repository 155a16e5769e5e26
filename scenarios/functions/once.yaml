# What this proves: an at-most-once function never runs twice for a message, even if the job did not ask for that,
# because the client reads the option from the registry. An instance crashes with messages in progress, and its replies
# are lost for a while. Those messages fail with FateUnknown instead of running again.
palm: scenario/1
name: once
about: An at-most-once function never runs a message twice, despite a crash and lost replies.
runs: {worlds: [sim], seeds: {pinned: [3, 11], sweep: 200}}
clock: {limit: 400s, settle: 300s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {}, one: {}, two: {}, three: {}}
  servers:
    bank: {run: "flaky.py:Flaky", hosts: [one, two], functions: [pay], service: {lognormal: {p50: 5ms, p99: 20ms}}}
    front: {run: "flaky.py:Front", hosts: [three]}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [front.check, bank.pay], messages: {count: 300, payload: numbers}, rate: 30/s}
script:
  - {id: mute, at: 3s, do: cut, link: "one -> edge", for: 8s}
  - {id: die, when: {event: handling, server: bank, nth: 150}, do: crash, who: that, memory: lost}
  - {id: back, after: {step: die, plus: 6s}, do: restart, who: "step:die"}
expect:
  finally:
    - {check: drained, job: main}
    - {check: no-orphans}
  sometimes:
    - {seen: failed}
  never:
    - {seen: redelivered, job: main}
