import os
from pathlib import Path

# The data lives outside the code, so that no deployment replaces it. systemd sets this variable.
STATE_DIR = Path(os.environ.get("STATE_DIRECTORY") or Path.home() / "guestbook-data")
STATE_DIR.mkdir(parents=True, exist_ok=True)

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
MICROOS = {"DATA_DIR": STATE_DIR / "microos"}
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
SQLITE = {"ENGINE": "django.db.backends.sqlite3", "NAME": STATE_DIR / "db.sqlite3"}
DATABASES = {"default": POSTGRESQL if "PGDATABASE" in os.environ else SQLITE}
