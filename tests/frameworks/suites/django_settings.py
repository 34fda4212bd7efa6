"""The settings under which `django_cases.py` runs."""

SECRET_KEY = "test"
USE_TZ = False
INSTALLED_APPS = ["django.contrib.sessions", "cache", "sessions_tests"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
CACHES = {"default": {"BACKEND": "kvclient.contrib.django.KvnodeCache"}}
ALLOWED_HOSTS = ["testserver"]
