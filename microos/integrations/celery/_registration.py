"""Makes kombu know `microos://`, in a process that has never imported microos.

Celery has an entry point for result backends, but kombu has none for transports. It does load the
entry points for serializers before it opens any connection, so `pyproject.toml` lists this module
as one. Celery is only half imported at that time, so this module must not import it.
"""

from kombu.transport import TRANSPORT_ALIASES

TRANSPORT_ALIASES["microos"] = "microos.integrations.celery._transport:Transport"

NO_SERIALIZER = (None, None, "application/x-microos")
"""The arguments with which kombu registers a serializer that has no encoder and no decoder."""
