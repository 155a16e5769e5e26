# What this proves, in the simulator and on real processes: secure mode can be turned on and off while at-most-once messages stream through two
# stages, and none is lost, fails or is resent. Closing the open listener immediately would drop the messages in
# transit.
palm: scenario/1
name: secure-under-load
about: No message is lost while secure mode is turned on and off under load.
runs: {worlds: [sim, real], seeds: {pinned: [3, 41], sweep: 200}}
clock: {limit: 40s, settle: 20s}
world:
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    clean: {run: "examples/text/clean.py:Clean", hosts: [one, two], service: 4ms}
    count: {run: "examples/text/count.py:Count", hosts: [two, three], service: {lognormal: {p50: 11ms, p99: 56ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: main, client: edge, route: [clean.line, count.words], messages: {count: 240, payload: words}, rate: 40/s, at_most_once: true}
script:
  - {id: locked, at: 1500ms, do: secure}
  - {id: opened, at: 4s, do: open}
expect:
  finally:
    - {check: exactly-once, job: main}
    - {check: drained, job: main}
    - {check: no-orphans}
  never:
    - {seen: redelivered, job: main}
