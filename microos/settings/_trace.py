"""Settings for distributed tracing."""

from microos._base.python.fields import Section
from microos.settings._types import Count, Fraction, Seconds, Url


class TraceSettings(Section, frozen=True, kw_only=True):
    """Distributed tracing. All spans are recorded in memory, and a sample is stored and exported.

    Example:
        >>> settings = microos.Settings.lan(trace={"sample": 0.1, "slow": 0.5})
        >>> settings.trace.sample
        0.1
    """

    sample: Fraction = 0.01
    """The sampling rate: the fraction of requests whose traces are stored. If the rate is 0, only
    the traces of failed and slow requests are stored.
    """

    slow: Seconds = 1.0
    """Traces of requests that take at least this many seconds are stored regardless of sampling."""

    rate: Count = 2
    """The maximum number of traces that a node stores per second, after an initial burst of ten.
    Each trace occupies about 2 KB, plus its tracebacks. Use 0 to disable trace storage.
    """

    ttl: Seconds = 3600.0
    """The retention period in seconds for stored traces, and for the spans that a node buffers."""

    instrument: bool = False
    """Whether traces include SQL queries and outgoing HTTP requests. Requires the `otel` extra, and
    OpenTelemetry's package for each library, such as `opentelemetry-instrumentation-psycopg`.
    """

    zipkin: Url = ""
    """The URL of a Zipkin server to export stored traces to, such as
    `http://127.0.0.1:9411/api/v2/spans`. Set it on all nodes.
    """

    otlp: Url = ""
    """The URL of an OpenTelemetry collector to export stored traces to, such as
    `http://127.0.0.1:4318/v1/traces`. Set it on all nodes. Requires the `otel` extra.
    """
