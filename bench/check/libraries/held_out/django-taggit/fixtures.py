from django.core.management import call_command


def prepare(sim):
    from blog.models import Article

    call_command("migrate", run_syncdb=True, verbosity=0)
    Article.objects.create(title="Knots")
    Article.objects.create(title="Ropes")
