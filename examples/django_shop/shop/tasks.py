"""The tasks: a charge with a time limit, a receipt, a long report and a nightly clean-up."""

import time

from django.core.mail import send_mail
from django.core.management import call_command
from django.db import OperationalError

from palm.django import get_progress, set_progress, task
from shop.models import Order

OUTAGES = OSError, TimeoutError, OperationalError  # the errors of smtplib are OSErrors


@task(retries=2, backoff=0.5, retry_on=OUTAGES, timeout=10)
def charge(order_id: int) -> str:
    """Stands in for a request to a bank, which cannot be reached for an address that ends in `.invalid`."""
    order = Order.objects.get(id=order_id)
    if order.address.endswith(".invalid"):
        raise ConnectionError("the bank does not answer")
    return f"charged for {order.item}"


@task(retries=5, backoff=1, retry_on=OUTAGES)
def send_receipt(order_id: int) -> str:
    """A retry may send the mail twice, which is better than a charge without a receipt."""
    order = Order.objects.get(id=order_id)
    send_mail("Your receipt", f"Thank you for buying {order.item}.", "shop@example.com", [order.address])
    return f"sent to {order.address}"


@task(timeout=600)  # a task with a timeout stops when it is cancelled
def write_report(pages: int) -> None:
    """Stands in for slow work. After a crash, it continues from its last page."""
    progress = get_progress() or {"done": 0}
    for page in range(progress["done"], pages):
        time.sleep(0.2)
        set_progress({"done": page + 1, "total": pages})


@task
def clean() -> None:
    call_command("clearsessions")
