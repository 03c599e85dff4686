"""The settings of the Django project. Most of those of microos come from the environment."""

import os
from urllib.parse import urlsplit

SECRET_KEY = "x" * 50
ALLOWED_HOSTS = ["127.0.0.1"]
ROOT_URLCONF = "mysite.urls"
INSTALLED_APPS = ["microos.integrations.django"]
TIME_ZONE = "UTC"
MICROOS = {"OUTBOX": True}

url = urlsplit(os.environ["SHOP_DATABASE"])
DATABASES = {
    "default": {
        "ENGINE": f"django.db.backends.{url.scheme.replace('sqlite', 'sqlite3')}",
        "NAME": url.path[1:],
        "USER": url.username,
        "PASSWORD": url.password,
        "HOST": url.hostname,
        "PORT": url.port,
    }
}
