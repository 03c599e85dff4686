"""The settings of the Django project. Those of microos come from the environment."""

SECRET_KEY = "x" * 50
ALLOWED_HOSTS = ["127.0.0.1"]
ROOT_URLCONF = "mysite.urls"
INSTALLED_APPS = ["microos.integrations.django"]
TIME_ZONE = "UTC"
