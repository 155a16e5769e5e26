from django.core.management import call_command


def prepare(sim):
    from django.contrib.auth.models import User

    sim.postgres(setup=lambda url: call_command("migrate", verbosity=0))
    user = User.objects.create(username="ann")
    user.staticdevice_set.create(name="paper").token_set.create(token="backup")
