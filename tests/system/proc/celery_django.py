"""Turns a Celery site into a Django project."""

from tests.support.celery_sites import Site
from tests.support.environments import environment_with

SETTINGS = """
import tasks

SECRET_KEY = "secret"
ALLOWED_HOSTS = ["*"]
INSTALLED_APPS = ["microos.integrations.django"]
"""


def use_django(site: Site, *more: str) -> None:
    (site.path / "settings.py").write_text(SETTINGS)
    packages = ("microos[cli,celery]", "django", "gunicorn", *more)
    python_path = site.environment["PYTHONPATH"]
    site.environment |= environment_with(*packages).variables
    site.environment |= {"DJANGO_SETTINGS_MODULE": "settings", "PYTHONPATH": python_path}
