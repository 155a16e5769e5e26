from django.core.management import call_command


def prepare(sim):
    from oscar.apps.catalogue.models import Product, ProductClass
    from oscar.apps.partner.models import Partner

    sim.postgres(setup=lambda url: call_command("migrate", verbosity=0))
    rope = Product.objects.create(title="Rope", product_class=ProductClass.objects.create(name="Tools"))
    partner = Partner.objects.create(name="Depot")
    rope.stockrecords.create(partner=partner, partner_sku="rope", num_in_stock=20, num_allocated=5)
