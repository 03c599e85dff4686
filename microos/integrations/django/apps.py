"""The configuration of the Django app."""

from __future__ import annotations

from django.apps import AppConfig


class MicroosConfig(AppConfig):  # type: ignore[misc]
    name = "microos.integrations.django"
    label = "microos"
