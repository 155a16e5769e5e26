"""The views: one places an order, and the other reports on its receipt."""

from django.db import transaction
from django.http import Http404, JsonResponse
from django.urls import path
from django.views.decorators.http import require_POST
from django_tasks.exceptions import TaskResultDoesNotExist

from shop.models import Order
from shop.tasks import send_receipt


@require_POST
def place_order(request):
    with transaction.atomic():  # the order and its task are committed together
        order = Order.objects.create(address=request.POST["address"], item=request.POST["item"])
        receipt = send_receipt.enqueue(order.id)
    return JsonResponse({"order": order.id, "receipt": f"/receipts/{receipt.id}"}, status=202)


def show_receipt(request, id):
    try:
        return JsonResponse({"status": send_receipt.get_result(id).status})
    except TaskResultDoesNotExist:
        raise Http404 from None


urlpatterns = [path("orders", place_order), path("receipts/<id>", show_receipt)]
