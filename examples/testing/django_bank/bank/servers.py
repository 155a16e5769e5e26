"""Pays 60 from the account, once for each reference, if the balance allows it."""

from django.db import transaction

from palm import RegisteredServer

from .models import Account, Payment

AMOUNT = 60


class Payments(RegisteredServer):
    """Bug: a transaction is not a lock, so two payments can both read the old balance."""

    def pay(self, reference: str) -> bool:
        with transaction.atomic():
            account = self._load_account()
            if Payment.objects.filter(reference=reference).exists():
                return True
            if account.balance < AMOUNT:
                return False
            Payment.objects.create(reference=reference, amount=AMOUNT)
            account.balance -= AMOUNT
            account.save()
        return True

    def _load_account(self) -> Account:
        return Account.objects.get()


class FixedPayments(Payments):
    def _load_account(self) -> Account:
        return Account.objects.select_for_update().get()
