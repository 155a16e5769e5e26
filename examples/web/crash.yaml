# What this proves: the stock adds up after an instance has died in the middle of an order.
palm: scenario/1
name: crash
about: Each order is answered, and no item is lost or sold twice, although an instance dies.
clock: {limit: 60s, settle: 30s}
world:
  hosts: {edge: {}, one: {}, two: {}}
  services:
    db: {url: "postgresql://db/inventory", setup: "inventory.testing:migrate"}
  env: {DATABASE_URL: "postgresql://db/inventory"}
  servers:
    inventory: {run: "inventory.server:Inventory", hosts: [one, two], service: 50ms}
load:
  - id: main
    client: edge
    route: [inventory.order]
    headers: {x-user-token: ann-token}
    messages: {count: 40, payload: "inventory.testing:rope_orders"}
    rate: 20/s
script:
  - {id: die, when: {event: handling, server: inventory, nth: 10}, do: crash, who: that}
expect:
  finally:
    - {check: exactly-once, job: main}
    - {check: custom, run: "inventory.testing:stock_adds_up"}
