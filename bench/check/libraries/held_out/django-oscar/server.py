import django

import palm

django.setup()

from oscar.apps.partner.models import StockRecord


class Warehouse(palm.RegisteredServer):
    @palm.rpc
    def reserve(self, partner_sku: str, quantity: int) -> bool:
        StockRecord.objects.get(partner_sku=partner_sku).allocate(quantity)
        return True

    @palm.rpc
    def release(self, partner_sku: str, quantity: int) -> bool:
        StockRecord.objects.get(partner_sku=partner_sku).cancel_allocation(quantity)
        return True
