from django.core.management import call_command


def prepare(sim):
    from django.contrib.auth.models import User

    call_command("migrate", verbosity=0)
    User.objects.create(username="ann")
