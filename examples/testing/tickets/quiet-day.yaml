# What this proves: with --explore, the ticket shop's books balance after a fault at any line.
palm: scenario/1
name: quiet-day
about: Each seat is sold, charged and paid out once.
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
expect:
  finally: [{check: custom, run: "ticket_fixtures.py:books_balance"}]
