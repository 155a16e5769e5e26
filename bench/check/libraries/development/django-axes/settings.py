import os

SECRET_KEY = "for the measurement"
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "axes"]
CACHES = {
    "default": {
        "BACKEND": "django.core.cache.backends.redis.RedisCache",
        "LOCATION": os.environ.get("REDIS_URL", "redis://localhost:6379/0"),
    }
}
AXES_HANDLER = "axes.handlers.cache.AxesCacheHandler"
AXES_COOLOFF_TIME = 1
# Releases 5 and 6 have different names for counting by user.
AXES_ONLY_USER_FAILURES = True
AXES_LOCKOUT_PARAMETERS = ["username"]
