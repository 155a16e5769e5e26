"""A project whose test database is also the database of its worker."""

import json
import os

import django

INSTALLED_APPS = ["django.contrib.contenttypes", "palm.django", *(["django_tasks"] if django.VERSION < (6,) else [])]
INSTALLED_APPS += [f"django.contrib.{app}" for app in ("admin", "auth", "messages", "sessions")]
_options = json.loads(os.environ.get("TASK_OPTIONS", "{}"))
TASKS = {"default": {"BACKEND": "palm.django.Backend", "QUEUES": ["default", "bulk mail"], "OPTIONS": _options}}
_database = json.loads(os.environ["DATABASE"])
DATABASES = {"default": _database | {"CONN_MAX_AGE": None, "TEST": {"NAME": _database["NAME"]}}}
CACHES = {"default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": os.environ["REDIS_URL"]}}
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"console": {"class": "logging.StreamHandler"}},
    "loggers": {"jobs": {"handlers": ["console"], "propagate": False}},
}

SECRET_KEY = "for the admin"
ROOT_URLCONF = "urls"
STATIC_URL = "static/"
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
]
_processors = [
    "django.template.context_processors.request",
    "django.contrib.auth.context_processors.auth",
    "django.contrib.messages.context_processors.messages",
]
TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "APP_DIRS": True,
        "OPTIONS": {"context_processors": _processors},
    }
]
