import os
from pathlib import Path

BASE_DIR = Path(__file__).resolve().parents[1]
SECRET_KEY = os.environ.get("SECRET_KEY", "only for this example")
ALLOWED_HOSTS = ["127.0.0.1", "localhost"]
ROOT_URLCONF = "mysite.urls"
LOGIN_REDIRECT_URL = "/"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"

INSTALLED_APPS = [
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "microos.integrations.django",
    "guestbook",
]

# These four settings take the place of Redis and Celery.
MICROOS = {"DATA_DIR": BASE_DIR / "data"}
CACHES = {"default": {"BACKEND": "microos.integrations.django.MicroosCache"}}
SESSION_ENGINE = "microos.integrations.django"
CHANNEL_LAYERS = {"default": {"BACKEND": "microos.integrations.channels.MicroosChannelLayer"}}

MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
]
TEMPLATES = [{"BACKEND": "django.template.backends.django.DjangoTemplates", "APP_DIRS": True}]

# PostgreSQL's driver reads the other variables, such as PGHOST and PGUSER, by itself.
POSTGRESQL = {
    "ENGINE": "django.db.backends.postgresql",
    "NAME": os.environ.get("PGDATABASE"),
    "OPTIONS": {"pool": True},
}
SQLITE = {"ENGINE": "django.db.backends.sqlite3", "NAME": BASE_DIR / "db.sqlite3"}
DATABASES = {"default": POSTGRESQL if "PGDATABASE" in os.environ else SQLITE}
