import oscar
from oscar.defaults import *  # noqa: F403

SECRET_KEY = "for the measurement"
INSTALLED_APPS = oscar.INSTALLED_APPS
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "site"}}
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
HAYSTACK_CONNECTIONS = {"default": {"ENGINE": "haystack.backends.simple_backend.SimpleEngine"}}
SITE_ID = 1
