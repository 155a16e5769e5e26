# What this proves: the ticket shop's books balance after a crash, a lost reply of the bank and a database outage.
palm: scenario/1
name: bad-day
about: Each seat is sold, charged and paid out once, although the server, the bank and the database fail.
clock: {limit: 120s, settle: 60s}
world:
  hosts: {edge: {}, one: {}, two: {}}
  services:
    db: {url: "postgresql://db/tickets", setup: "ticket_fixtures.py:create_tables"}
    bank: {url: "https://bank.example", run: "ticket_fixtures.py:bank"}
  env:
    DATABASE_URL: "postgresql://db/tickets"
    PALM_JOURNAL: "postgresql://db/tickets"
  servers:
    tickets: {run: "tickets.py:Tickets", hosts: [one, two]}
programs:
  - {id: day, host: edge, start: 3s, run: "ticket_fixtures.py:one_day"}
script:
  - {id: outage, at: 1s, do: service.down, service: db, for: 1s}
  - {id: die, at: 3s, do: intercept, server: tickets, effect: COMMIT, phase: after, fault: crash, by: 1s}
  - {id: silence, at: 3s, do: intercept, effect: "POST https://bank.example", fault: lose-reply}
expect:
  finally: [{check: custom, run: "ticket_fixtures.py:books_balance"}]
