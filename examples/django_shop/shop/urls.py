"""The views: one places an order, one reports on its receipt, and the admin shows every task."""

import django
from django.contrib import admin
from django.db import transaction
from django.http import Http404, JsonResponse
from django.urls import path
from django.views.decorators.http import require_POST

from shop.models import Order
from shop.tasks import charge, send_receipt

if django.VERSION < (6,):
    from django_tasks.exceptions import TaskResultDoesNotExist
else:
    from django.tasks.exceptions import TaskResultDoesNotExist


@require_POST
def place_order(request):
    with transaction.atomic():  # the order and its tasks are committed together
        order = Order.objects.create(address=request.POST["address"], item=request.POST["item"])
        paid = charge.using(key=order.address).enqueue(order.id)  # one charge at a time for each customer
        receipt = send_receipt.using(after=[paid]).enqueue(order.id)
    return JsonResponse({"order": order.id, "receipt": f"/receipts/{receipt.id}"}, status=202)


def show_receipt(request, id):
    try:
        return JsonResponse({"status": send_receipt.get_result(id).status})
    except TaskResultDoesNotExist:
        raise Http404 from None


urlpatterns = [path("orders", place_order), path("receipts/<id>", show_receipt), path("admin/", admin.site.urls)]
