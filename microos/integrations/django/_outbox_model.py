"""The table of `microos.db.outbox_table` as a model, which is loaded only if `OUTBOX` is set."""

from typing import Any

from django.db import models


class WaitingRows(models.Manager):  # type: ignore[misc]
    """Hides the row that may name the table's owner, which `dumpdata` would put into fixtures."""

    def get_queryset(self) -> Any:
        return super().get_queryset().exclude(position=-1)


class OutboxEntry(models.Model):  # type: ignore[misc]
    """A task or an event that is waiting for the relay."""

    position = models.BigAutoField(primary_key=True)
    id = models.CharField(max_length=32)
    topic = models.BigIntegerField()
    record = models.BinaryField()

    objects = WaitingRows()

    class Meta:
        app_label = "microos"
        db_table = "microos_event_outbox"
        default_permissions = ()
        indexes = (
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
        )

    @classmethod
    def check(cls, **options: Any) -> list[Any]:
        # MySQL ignores the conditions, as it does those of `outbox_table`, which is harmless.
        return [each for each in super().check(**options) if each.id != "models.W037"]
