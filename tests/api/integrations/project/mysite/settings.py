"""A project for `test_django_app.py`, whose tests vary it through environment variables."""

import json
import os
from pathlib import Path

BASE_DIR = Path(__file__).parents[1]
SECRET_KEY = "-"
DEBUG = "DEBUG" in os.environ
ALLOWED_HOSTS = ["127.0.0.1"]
TIME_ZONE = "Asia/Tokyo"
ROOT_URLCONF = "mysite.urls"
INSTALLED_APPS = [
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "orders",
    "microos.integrations.django",
]

MICROOS = {
    "DATA_DIR": BASE_DIR / "data",
    "RPC": {"TIMEOUT": 60},
    **json.loads(os.environ.get("OPTIONS", "{}")),
}
CACHES = {"default": {"BACKEND": "microos.integrations.django.MicroosCache"}}
TASKS = {
    "default": {
        "BACKEND": "microos.integrations.django.MicroosTaskBackend",
        "QUEUES": ["default", "bulk.mail"],
        "OPTIONS": json.loads(os.environ.get("TASK_OPTIONS", "{}")),
    },
    "patient": {
        "BACKEND": "mysite.backends.CustomBackend",
        "OPTIONS": {"ATTEMPTS": 3, "BACKOFF": 0, "RETRY_ON": [ValueError]},
    },
}

POSTGRESQL = {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ.get("PGDATABASE")}
CHOICES = {
    "sqlite": {"ENGINE": "django.db.backends.sqlite3", "NAME": BASE_DIR / "db"},
    "pool": {**POSTGRESQL, "OPTIONS": {"pool": {"min_size": 1, "max_size": 2}}},
    "persistent": {**POSTGRESQL, "CONN_MAX_AGE": None, "CONN_HEALTH_CHECKS": True},
}
DATABASES = {
    "default": CHOICES[os.environ.get("DATABASE", "sqlite")],
    "archive": {"ENGINE": "django.db.backends.sqlite3", "NAME": BASE_DIR / "archive"},
}
