SECRET_KEY = "for the measurement"
INSTALLED_APPS = ["treebeard", "catalog"]
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "site"}}
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
