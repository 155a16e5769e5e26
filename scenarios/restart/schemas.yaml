# What this proves: two versions of a server and of its protobuf schema can run side by side. New orders keep a field
# that the old version does not know, old orders pass through the new version, and a crash during the upgrade loses
# nothing. If unknown fields were dropped when a payload is decoded and encoded again, the results would lack the
# orders' notes.
palm: scenario/1
name: restart-schemas
about: Instances are upgraded to a new schema one at a time. Old instances preserve a field that they do not know.
runs: {worlds: [sim, real], seeds: {pinned: [3, 19], sweep: 200}}
clock: {limit: 60s, settle: 20s}
world:
  registry: {lease: {ttl: 5s, renew: 1500ms}}
  hosts: {edge: {zone: a}, one: {zone: a}, two: {zone: b}, three: {zone: b}}
  servers:
    desk: {run: "../../examples/upgrade/new/shop.py:Desk", host: edge, functions: [tell]}
    till: {run: "../../examples/upgrade/old/shop.py:Desk", host: edge, functions: [tell]}
    shop: {run: "../../examples/upgrade/old/shop.py:Shop", hosts: [one, two, three], service: {lognormal: {p50: 30ms, p99: 90ms}}}
links:
  - {between: "* <-> *", delay: {lognormal: {p50: 400us, p99: 3ms}}}
load:
  - {id: noted, client: edge, route: [shop.price, desk.tell], messages: {count: 150, payload: "../../examples/upgrade/new/shop.py:orders"}, rate: 30/s, deadline: 60s}
  - {id: plain, client: edge, route: [shop.price, till.tell], messages: {count: 150, payload: "../../examples/upgrade/old/shop.py:orders"}, rate: 30/s, deadline: 60s}
script:
  - {id: first, at: 1s, do: upgrade, who: "shop[0]", to: "../../examples/upgrade/new/shop.py:Shop"}
  - {id: die, when: {event: handling, server: shop, nth: 120}, do: crash, who: "shop[1]"}
  - {id: back, after: {step: die, plus: 1s}, do: restart, who: "shop[1]"}
  - {id: second, after: {step: die, plus: 1500ms}, do: upgrade, who: "shop[1]", to: "../../examples/upgrade/new/shop.py:Shop"}
  - {id: third, after: {step: die, plus: 2500ms}, do: upgrade, who: "shop[2]", to: "../../examples/upgrade/new/shop.py:Shop"}
expect:
  eventually:
    - {check: registered, servers: [shop], within: 3s, after: third}
  finally:
    - {check: results, job: noted, file: orders-with-notes.txt}
    - {check: results, job: plain, file: orders-without-notes.txt}
    - {check: exactly-once, job: noted}
    - {check: exactly-once, job: plain}
    - {check: no-orphans}
  sometimes:
    - {seen: mark, name: old, server: shop, during: die}
    - {seen: mark, name: new, server: shop, during: die}
