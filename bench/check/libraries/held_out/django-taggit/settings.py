SECRET_KEY = "for the measurement"
INSTALLED_APPS = ["django.contrib.contenttypes", "taggit", "blog"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.db"}}
