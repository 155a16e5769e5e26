SECRET_KEY = "for the measurement"
INSTALLED_APPS = ["people"]
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "site"}}
