from django.core.management import call_command


def prepare(sim):
    from catalog.models import Category

    sim.postgres(setup=lambda url: call_command("migrate", verbosity=0))
    Category.add_root(name="tools")
