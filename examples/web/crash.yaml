# What this proves: an order is charged once, although a worker dies just after the bank has answered.
palm: scenario/1
name: crash
about: Each order is taken, charged and mailed, although two instances die.
clock: {limit: 120s, settle: 30s}
world:
  hosts: {edge: {}, one: {}, two: {}}
  services:
    db: {url: "postgresql://db/inventory", setup: "inventory.testing:migrate"}
    bank: {url: "https://bank.example", run: "outside:bank"}
    cache: {url: "redis://cache:6379"}
    mail: {url: "smtp://mail.example:25"}
  env:
    DATABASE_URL: "postgresql://db/inventory"
    BANK_URL: "https://bank.example/v1"
    REDIS_URL: "redis://cache:6379/1"
    SMTP_HOST: "{mail.host}"
    SMTP_PORT: "{mail.port}"
  servers:
    inventory: {run: "inventory.server:Inventory", hosts: [one, two], service: 50ms}
    payments: {run: "inventory.checkout:Payments", hosts: [one, two]}
    warehouse: {run: "inventory.checkout:Warehouse", host: one}
load:
  - id: main
    client: edge
    route: [inventory.order, payments.charge, warehouse.notify]
    headers: {x-user-token: ann-token}
    messages: {count: 40, payload: "inventory.testing:rope_orders"}
    rate: 20/s
script:
  - {id: die, when: {event: handling, server: inventory, nth: 10}, do: crash, who: that}
  - {id: torn, at: 0s, do: point, name: charged, effect: crash, for: 20s}
expect:
  finally:
    - {check: exactly-once, job: main}
    - {check: custom, run: "inventory.testing:stock_adds_up"}
    - {check: custom, run: "outside:each_order_is_charged_once"}
    - {check: custom, run: "outside:each_order_is_mailed"}
