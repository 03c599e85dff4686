"""The types and ranges that the settings of several features share."""

from typing import Annotated

from msgspec import Meta

from microos._base.python.fields import DURATION, LOCATION, URL

Seconds = Annotated[float, DURATION, Meta(gt=0.0, le=1e9)]
Delay = Annotated[float, DURATION, Meta(ge=0.0, le=1e9)]
Factor = Annotated[float, Meta(gt=0.0, le=1000.0)]
Fraction = Annotated[float, Meta(ge=0.0, le=1.0)]
Count = Annotated[int, Meta(ge=0, le=1_000_000)]
Number = Annotated[int, Meta(ge=1, le=1_000_000_000)]
Location = Annotated[str, LOCATION]
Url = Annotated[
    Location,
    URL,
    Meta(pattern="^(https?://.+)?$", description="that starts with http:// or https://"),
]
