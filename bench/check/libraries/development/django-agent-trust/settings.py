SECRET_KEY = "for the measurement"
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "django_agent_trust"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.db"}}
