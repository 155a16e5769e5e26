# What this proves: a rolling upgrade to a server that replies in a new schema, and still reads the old one, loses and
# duplicates no message. One instance crashes during the upgrade, and the server is scaled afterwards.
palm: scenario/1
name: restart-upgrade
about: Instances are upgraded to a new schema one at a time. One crashes in between, and then two more are started.
runs: {worlds: [sim], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 60s, settle: 20s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    greet: {run: "../../examples/upgrade/greet.py:Old", hosts: [one, two, three], functions: [hello], service: {lognormal: {p50: 100ms, p99: 225ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [greet.hello], messages: {count: 280, payload: words}, rate: 20/s, deadline: 60s}
script:
  - {id: first, at: 2s, do: upgrade, who: "greet[0]", to: "../../examples/upgrade/greet.py:New"}
  - {id: die, at: 4s, do: crash, who: "greet[1]"}
  - {id: back, at: 5s, do: restart, who: "greet[1]"}
  - {id: second, at: 6s, do: upgrade, who: "greet[1]", to: "../../examples/upgrade/greet.py:New"}
  - {id: third, at: 8s, do: upgrade, who: "greet[2]", to: "../../examples/upgrade/greet.py:New"}
  - {id: more, at: 10s, do: scale, server: greet, to: 5}
  - {id: less, at: 12s, do: scale, server: greet, to: 3}
expect:
  eventually:
    - {check: registered, servers: [greet], within: 3s, after: third}
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
  sometimes:
    - {seen: stopped, server: greet}
