import os

import peewee

import palm

db = peewee.PostgresqlDatabase(None)


class Entry(db.Model):
    account = peewee.TextField()
    amount = peewee.IntegerField()


@db.atomic()
def book(account, amount):
    Entry.create(account=account, amount=amount)


class Ledger(palm.RegisteredServer):
    def __init__(self):
        db.init(os.environ["DATABASE_URL"])

    @palm.rpc(concurrency=4)
    def transfer(self, source: str, target: str, amount: int) -> bool:
        with db.connection_context(), db.atomic():
            book(source, -amount)
            book(target, amount)
        return True
