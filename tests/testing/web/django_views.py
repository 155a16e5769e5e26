"""Races in Django's views behind every kind of middleware, which test_django.py runs in a process of its own."""

import asyncio
from importlib import import_module
from pathlib import Path

import django
import pytest
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.management import call_command
from django.core.wsgi import get_wsgi_application

from palm.sim.timeline.explain import explain

Path("passing.py").write_text("""
from django.db import connection
from django.utils.decorators import async_only_middleware

def plain(get_response):
    return lambda request: get_response(request)

@async_only_middleware
def awaiting(get_response):
    async def handle(request):
        return await get_response(request)
    return handle

def query_log(get_response):
    def handle(request):
        with connection.execute_wrapper(lambda execute, *arguments: execute(*arguments)):
            return get_response(request)
    return handle

def decorated(view):
    return lambda request, **arguments: view(request, **arguments)

class Mixin:
    def dispatch(self, request, **arguments):
        return super().dispatch(request, **arguments)
""")
Path("views.py").write_text("""\
from django.contrib.auth.models import User
from django.http import HttpResponse
from django.urls import path
from django.views.generic import UpdateView
from passing import Mixin, decorated

class Inherited(Mixin, UpdateView):
    model, success_url = User, "/"

class Overriding(Inherited):
    def form_valid(self, form):
        return super().form_valid(form)

async def coroutine(request, pk, field):
    user = await User.objects.aget(pk=pk)
    setattr(user, field, request.POST[field])
    await user.asave()
    return HttpResponse()

urlpatterns = [path("coroutine/<pk>/<field>", coroutine)]
for field in "first_name", "last_name":
    for kind in Inherited, Overriding:
        urlpatterns.append(path(f"{kind.__name__}/<pk>/{field}", decorated(kind.as_view(fields=[field]))))
    library = UpdateView.as_view(model=User, success_url="/", fields=[field])
    urlpatterns.append(path(f"library/<pk>/{field}", library))
""")
settings.configure(
    ALLOWED_HOSTS=["testserver"],
    ROOT_URLCONF="views",
    INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes"],
    DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "site"}},
)
django.setup()

BLAMED = {
    "Inherited": "read at views.py:7 (the inherited `Inherited.get_object`) and wrote at views.py:7 (the inherited",
    "Overriding": "read at views.py:10 (the inherited `Overriding.get_object`) and wrote at views.py:12 (`return super",
    "coroutine": "read at views.py:15 (`user = await User.objects.aget(pk=pk)`) and wrote at views.py:17",
    "library": "read at `UpdateView.get_object` and wrote at `UpdateView.form_valid`",
}


def migrate(url):
    call_command("migrate", verbosity=0)
    import_module("views").User.objects.create(username="ann")


@pytest.mark.parametrize("middleware", [[], ["plain"], ["awaiting"], ["query_log", "awaiting", "plain"]], ids=str)
@pytest.mark.parametrize("application", [get_wsgi_application, get_asgi_application])
@pytest.mark.parametrize("view", BLAMED)
def test_the_report_names_the_view_and_the_columns(sim, view, application, middleware):
    settings.MIDDLEWARE = [f"passing.{name}" for name in middleware]
    sim.postgres(setup=migrate)
    web = sim.serve_web(application(), instances=2).async_client()

    async def edit_both():
        names = {"first_name": "Ann, (A", "last_name": "Lee"}
        await asyncio.gather(*(web.post(f"/{view}/1/{field}", data={field: name}) for field, name in names.items()))

    sim.complete(edit_both())
    report = explain(sim.timeline).as_text()
    assert BLAMED[view] in report
    assert "passing.py" not in report
    [changes] = [line.partition("The later write changes ")[2] for line in report.splitlines() if "In between" in line]
    assert changes in (
        "`first_name` from `'Ann, (A'` to `''`, `last_name` from `''` to `'Lee'`.",
        "`first_name` from `''` to `'Ann, (A'`, `last_name` from `'Lee'` to `''`.",
    )
