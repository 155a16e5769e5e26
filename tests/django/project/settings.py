"""A project whose test database is also the database of its worker."""

import json
import os

import django

INSTALLED_APPS = ["django.contrib.contenttypes", "palm.django", *(["django_tasks"] if django.VERSION < (6,) else [])]
TASKS = {"default": {"BACKEND": "palm.django.Backend", "QUEUES": ["default", "bulk mail"]}}
_database = json.loads(os.environ["DATABASE"])
DATABASES = {"default": _database | {"CONN_MAX_AGE": None, "TEST": {"NAME": _database["NAME"]}}}
CACHES = {"default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": os.environ["REDIS_URL"]}}
