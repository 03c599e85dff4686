"""An event that a service has declared with `Service.publishes`.

Threads: any.
"""

from typing import Any

from microos._base.values import codec_of
from microos._base.values.schemas import SharedDefinitions


class DeclaredEvent:
    """The type of a topic's values: a codec to publish them, and a schema for the contract."""

    def __init__(self, topic: str, value_type: Any) -> None:
        self.codec = codec_of(value_type, f"the event {topic}")
        definitions = SharedDefinitions()
        self.schema = self.codec.json_schema(definitions)
        self.definitions = definitions.schemas
