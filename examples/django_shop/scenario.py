"""The servers, the set-up and the check of crash.yaml."""

from django.core.management import call_command
from django.db import transaction

from palm.django import Server, scenarios

scenarios.setup()

from shop.models import Order  # noqa: E402  # models need the set-up
from shop.tasks import charge, send_receipt  # noqa: E402  # so do tasks


class Worker(scenarios.worker()):
    pass


class Web(Server):
    def order(self, number: int) -> None:
        with transaction.atomic():
            order = Order.objects.create(address=f"customer-{number}@example.com", item="rope")
            send_receipt.using(after=[charge.enqueue(order.id)]).enqueue(order.id)


def migrate(url):
    call_command("migrate", verbosity=0)


def each_order_has_a_receipt(history):
    addresses = set(Order.objects.values_list("address", flat=True))
    assert addresses and addresses == {message["To"] for message in history.mail["mail"]}
