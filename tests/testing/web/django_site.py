"""A Django site with its tests, which test_django.py runs in a process of its own. The views are in `site_urls`."""

import asyncio
import os
from pathlib import Path

import django
import pytest
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.management import call_command
from django.core.wsgi import get_wsgi_application
from django.test.utils import setup_test_environment

from palm.testing import explore

Path("site_urls.py").write_text("""
import asyncio
from django.contrib.auth import login
from django.contrib.auth.models import User
from django.core.cache import cache
from django.db import transaction
from django.http import JsonResponse, StreamingHttpResponse
from django.urls import path
from palm.django import task

visits = []

def sign_up(request):
    login(request, User.objects.create(username=request.POST["name"]))
    return JsonResponse({"size": request.FILES["photo"].size}, status=201)

async def me(request):
    await asyncio.sleep(0.001)
    return JsonResponse({"name": (await request.auser()).username, "users": await User.objects.acount()})

def visit(request):
    visits.append(1)
    cache.set("visits", cache.get("visits", 0) + 1)
    return JsonResponse([len(visits), cache.get("visits")], safe=False)

async def append(request, letter):
    user = await User.objects.aget()
    user.first_name += letter
    await user.asave()
    return JsonResponse({})

@task
def greet():
    User.objects.update(last_name="greeted")

def enqueue(request):
    greet.enqueue()
    return JsonResponse({})

urlpatterns = [
    path("users", sign_up), path("me", me), path("visits", visit), path("append/<letter>", append),
    path("greetings", enqueue),
]
""")
settings.configure(
    SECRET_KEY="test",
    ROOT_URLCONF="site_urls",
    INSTALLED_APPS=[
        *(f"django.contrib.{name}" for name in ("auth", "contenttypes", "sessions")),
        "palm.django",
        *["django_tasks"] * (django.VERSION < (6,)),
    ],
    MIDDLEWARE=[
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
    ],
    TASKS={"default": {"BACKEND": "palm.django.Backend"}},
    DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "site", "HOST": "127.0.0.1"}},
)
django.setup()
setup_test_environment()

from django.contrib.auth.models import User  # noqa: E402  # it needs the settings

from palm.django.testing import start_workers  # noqa: E402  # as above


def migrate(url):
    call_command("migrate", verbosity=0)


@pytest.fixture
def web(sim):
    sim.postgres(setup=migrate)
    application = get_asgi_application() if os.environ["INTERFACE"] == "asgi" else get_wsgi_application()
    return sim.serve_web(application, instances=2)


@explore(budget_s=0.7)
def test_sessions_uploads_and_async_views(web):
    client = web.client()
    assert client.post("/users", data={"name": "ann"}, files={"photo": b"12345"}).json() == {"size": 5}
    assert client.get("/me").json() == {"name": "ann", "users": 1}
    assert User.objects.count() == 1


@explore(budget_s=0.01, faults=["delay"])
def test_each_process_has_its_own_globals_and_cache(web):
    client = web.client()
    assert [client.post("/visits").json() for _ in range(3)] == [[1, 1], [1, 1], [2, 2]]


def test_a_view_can_enqueue_a_task(sim, web):
    start_workers(sim)
    User.objects.create(username="ann")
    assert web.client().post("/greetings").status_code == 200
    sim.run(5)
    assert User.objects.get().last_name == "greeted"


def test_a_lost_update_is_found():
    @explore(budget_s=60, faults=["delay"])
    def test(sim):
        sim.postgres(setup=migrate)
        User.objects.create(username="ann")
        application = get_asgi_application() if os.environ["INTERFACE"] == "asgi" else get_wsgi_application()
        client = sim.serve_web(application).async_client()

        async def append(letter, after_s):
            await asyncio.sleep(after_s)
            await client.post(f"/append/{letter}")

        async def append_both():
            await asyncio.gather(append("a", 0), append("b", 0.1))

        sim.complete(append_both())
        assert len(User.objects.get().first_name) == 2, "a letter is lost"

    with pytest.raises(AssertionError, match="a letter is lost") as raised:
        test()
    print(raised.value.__notes__[0])
    assert "`POST /append/a` on `web[0]` read at site_urls.py" in raised.value.__notes__[0]
