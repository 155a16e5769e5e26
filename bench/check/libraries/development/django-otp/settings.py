SECRET_KEY = "for the measurement"
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "django_otp", "django_otp.plugins.otp_static"]
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "site"}}
