"""The views: one places an order, one reports on its receipt, and others show a long task's progress."""

import django
from django.contrib import admin
from django.db import transaction
from django.http import Http404, JsonResponse
from django.shortcuts import redirect, render
from django.urls import path
from django.views.decorators.http import require_POST

from palm.django import cancel, get_progress
from shop.models import Order
from shop.tasks import charge, send_receipt, write_report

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


def start_report(request):
    if request.method == "POST":
        return redirect(f"/reports/{write_report.enqueue(100).id}")
    return render(request, "report.html")


def show_report(request, id):
    try:
        if request.method == "POST":
            cancel(id)
            return redirect(request.path)
        context = {"result": write_report.get_result(id), "progress": get_progress(id)}
    except TaskResultDoesNotExist:
        raise Http404 from None
    return render(request, "report.html", context)


urlpatterns = [
    path("orders", place_order),
    path("receipts/<id>", show_receipt),
    path("reports", start_report),
    path("reports/<id>", show_report),
    path("admin/", admin.site.urls),
]
