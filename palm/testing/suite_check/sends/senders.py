"""The public methods of libraries that send something, each with a function that describes a call from its arguments.

These are the clients' methods, and not the simulated services, because tests usually replace the transport below them.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any
from urllib.parse import urlsplit

from palm.sim.libraries.django import tasks as django_tasks
from palm.sim.libraries.django.project import is_installed
from palm.testing.suite_check.sends.mocks import describe_mock
from palm.testing.suite_check.sends.model import OutgoingCall, idempotency_key_in, values_in

Describe = Callable[..., OutgoingCall | None]

_DATABASE_QUEUES = ("palm.django", "django_tasks_db", "django_tasks.backends.database")
"""The Django apps that enqueue in the caller's transaction. The tests' settings often replace their backends."""


def _mail(*args: Any, **options: Any) -> OutgoingCall:
    return OutgoingCall("mail")


def _django_mail(backend: Any, messages: Any) -> OutgoingCall | None:
    return OutgoingCall("mail") if messages else None


def _http(method: str, url: object, content: object) -> OutgoingCall | None:
    method = method.upper()
    if method not in ("POST", "PATCH", "PUT", "DELETE"):
        return None
    key = str(url) if method in ("PUT", "DELETE") else idempotency_key_in(content)
    # Without the path, which is the secret of many webhooks.
    return OutgoingCall(f"{method} {urlsplit(str(url)).hostname or 'request'}", key)


def _requests(session: Any, request: Any, **options: Any) -> OutgoingCall | None:
    return _http(request.method, request.url, (request.headers, request.body))


def _httpx(client: Any, request: Any, **options: Any) -> OutgoingCall | None:
    try:
        body = request.content
    except RuntimeError:  # it is a stream
        body = b""
    return _http(request.method, request.url, (request.headers, body))


def _connection(connection: Any, method: str, url: str, *args: Any, **options: Any) -> OutgoingCall | None:
    return _http(method, f"//{connection.host}/{url}", (args, options))


def _aiohttp(session: Any, method: str, url: object, **options: Any) -> OutgoingCall | None:
    return _http(method, url, (session.headers, options))


def _aiohttp_shortcut(method: str, session: Any, url: object, **options: Any) -> OutgoingCall | None:
    return _aiohttp(session, method, url, **options)


def _task(name: str, arguments: object, *, is_delayed: bool) -> OutgoingCall:
    return OutgoingCall(name, idempotency_key_in(arguments), () if is_delayed else values_in(arguments), is_task=True)


def _celery_task(task: Any, /, *args: Any, **options: Any) -> OutgoingCall | None:
    return _celery_name(task.app, task.name, *args, **options)


def _celery_name(
    app: Any, name: str, args: Any = None, kwargs: Any = None, *others: Any, **options: Any
) -> OutgoingCall | None:
    if options.get("retries"):  # a task that retries itself sends nothing new
        return None
    return _task(name, (args, kwargs), is_delayed=bool(options.get("countdown") or options.get("eta")))


def _dramatiq(actor: Any, *, args: Any = (), kwargs: Any = None, delay: Any = None, **options: Any) -> OutgoingCall:
    return _task(actor.actor_name, (args, kwargs), is_delayed=bool(delay))


def _django_task(task: Any, /, *args: Any, **kwargs: Any) -> OutgoingCall:
    call = _task(task.module_path, (args, kwargs), is_delayed=task.run_after is not None)
    is_in_database = any(map(is_installed, _DATABASE_QUEUES))
    is_deferred = getattr(task, "enqueue_on_commit", False) is not False  # the default of early django-tasks
    return call._replace(key=getattr(task, "unique", None) or call.key, follows_commit=is_in_database or is_deferred)


def _palm_task(client: Any, route: Any, *args: Any, **options: Any) -> OutgoingCall:
    name = route if isinstance(route, str) else getattr(route, "__qualname__", "task")
    payloads = args, options.get("payload"), options.get("payloads")
    call = _task(name, payloads, is_delayed=bool(options.get("delay") or options.get("at")))
    ids = tuple(values_in([options.get(option) for option in ("id", "ids", "unique")]))
    return call._replace(key=ids or call.key, follows_commit=options.get("connection") is not None)


def _redis(client: Any, command: str, *args: Any, **options: Any) -> OutgoingCall | None:
    if command not in ("PUBLISH", "XADD", "LPUSH", "RPUSH"):
        return None
    is_list = command.endswith("PUSH")  # which need not be a queue
    return OutgoingCall(f"Redis {command}", idempotency_key_in(args), values_in(args[1:]), is_guess=is_list)


_DJANGO_TASKS: dict[str, Describe] = {"Task.enqueue": _django_task, "Task.aenqueue": _django_task}
_HTTPX: dict[str, Describe] = {"Client.send": _httpx, "AsyncClient.send": _httpx}

SENDERS: dict[str, dict[str, Describe]] = {
    "unittest.mock": {"CallableMixin.__call__": describe_mock},
    "smtplib": {"SMTP.sendmail": _mail},
    "aiosmtplib": {"SMTP.sendmail": _mail},
    "flask_mail": {"Connection.send": _mail},
    "fastapi_mail": {"FastMail.send_message": _mail},
    "django.core.mail.message": {"EmailMessage.send": _mail},
    "django.core.mail.backends.locmem": {"EmailBackend.send_messages": _django_mail},
    "requests": {"Session.send": _requests},
    "httpx": _HTTPX,
    "httpx2": _HTTPX,
    "urllib3": {"HTTPConnectionPool.urlopen": _connection},
    "http.client": {"HTTPConnection.request": _connection},
    "aiohttp": {
        "ClientSession.request": _aiohttp,
        **{f"ClientSession.{name}": partial(_aiohttp_shortcut, name) for name in ("post", "patch", "put", "delete")},
    },
    "celery.app.task": {"Task.apply_async": _celery_task},
    "celery.app.base": {"Celery.send_task": _celery_name},
    "dramatiq.actor": {"Actor.send_with_options": _dramatiq},
    **dict.fromkeys(django_tasks.MODULES, _DJANGO_TASKS),
    "palm.client.client": {"Client.enqueue": _palm_task, "Client.enqueue_many": _palm_task},
    "palm.client.aclient": {"AsyncClient.enqueue": _palm_task, "AsyncClient.enqueue_many": _palm_task},
    "redis.client": {"Redis.execute_command": _redis},
    "redis.asyncio.client": {"Redis.execute_command": _redis},
}
"""The methods by their modules."""
