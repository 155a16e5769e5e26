SECRET_KEY = "for the measurement"
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "constance", "constance.backends.database"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.db"}}
CONSTANCE_BACKEND = "constance.backends.database.DatabaseBackend"
CONSTANCE_CONFIG = {"BANNER": ("", "Text at the top of each page")}
