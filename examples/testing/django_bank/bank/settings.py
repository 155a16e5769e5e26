"""The production settings. In a simulation, `sim.postgres()` replaces the default database."""

INSTALLED_APPS = ["bank"]
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "bank", "HOST": "127.0.0.1"}}
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
