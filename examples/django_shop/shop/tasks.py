"""The tasks, which are plain Django tasks."""

from django.core.mail import send_mail
from django_tasks import task

from shop.models import Order


@task
def send_receipt(order_id: int) -> str:
    order = Order.objects.get(id=order_id)
    send_mail("Your receipt", f"Thank you for buying {order.item}.", "shop@example.com", [order.address])
    return f"sent to {order.address}"
