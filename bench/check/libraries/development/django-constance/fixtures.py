from django.core.management import call_command


def prepare(sim):
    call_command("migrate", verbosity=0)
