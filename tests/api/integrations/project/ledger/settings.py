"""A project for `test_django_outbox.py`, whose tests vary it through environment variables."""

import json
import os
from pathlib import Path

BASE_DIR = Path(__file__).parents[1]
SECRET_KEY = "-"
ALLOWED_HOSTS = ["127.0.0.1", "testserver"]
ROOT_URLCONF = "ledger.urls"
INSTALLED_APPS = [
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "ledger",
    "microos.integrations.django",
]

MICROOS = {
    "DATA_DIR": BASE_DIR / "data",
    "OUTBOX": True,
    **json.loads(os.environ.get("OPTIONS", "{}")),
}
TASKS = {"default": {"BACKEND": "microos.integrations.django.MicroosTaskBackend"}}

SQLITE = {
    "ENGINE": "django.db.backends.sqlite3",
    "OPTIONS": {"transaction_mode": "IMMEDIATE", "timeout": 60},
}
CHOSEN = json.loads(os.environ.get("DATABASE", "null")) or {**SQLITE, "NAME": BASE_DIR / "a?b%20"}
DATABASES = {
    "default": {**CHOSEN, "ATOMIC_REQUESTS": True},
    "archive": {**SQLITE, "NAME": BASE_DIR / "archive"},
}
DATABASE_ROUTERS = ["ledger.settings.Router"]


class Router:
    """Denies the apps that it doesn't know, as many projects' routers do."""

    def allow_migrate(self, db, app_label, **hints):
        return app_label in ("auth", "contenttypes")


if DATABASES["default"]["ENGINE"].endswith("mysql"):
    import pymysql

    pymysql.install_as_MySQLdb()
