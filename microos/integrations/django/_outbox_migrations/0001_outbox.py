"""Creates the outbox table."""

from typing import Any

from django.db import migrations, models

from microos.integrations.django._project import outbox_alias


class CreateOutbox(migrations.CreateModel):  # type: ignore[misc]
    """Obeys the setting rather than a router, which may deny every app that it doesn't know."""

    def allow_migrate_model(self, connection_alias: str, model: Any) -> bool:
        is_allowed = super().allow_migrate_model(connection_alias, model)
        return is_allowed or connection_alias == outbox_alias()


class Migration(migrations.Migration):  # type: ignore[misc]
    initial = True

    operations = (
        CreateOutbox(
            name="OutboxEntry",
            fields=[
                ("position", models.BigAutoField(primary_key=True, serialize=False)),
                ("id", models.CharField(max_length=32)),
                ("topic", models.BigIntegerField()),
                ("record", models.BinaryField()),
            ],
            options={
                "db_table": "microos_event_outbox",
                "default_permissions": (),
                "indexes": [
                    models.Index(
                        name="ix_microos_event_outbox_events",
                        fields=["position", "topic"],
                        condition=models.Q(topic__gte=0),
                    ),
                    models.Index(
                        name="ix_microos_event_outbox_tasks",
                        fields=["topic", "position"],
                        condition=models.Q(topic__lt=0),
                    ),
                    models.Index(
                        name="ix_microos_event_outbox_ids",
                        fields=["id"],
                        condition=models.Q(topic__lt=0),
                    ),
                ],
            },
        ),
    )
