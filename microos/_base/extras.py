"""The optional dependencies, and what to tell a user who lacks one.

microos is not on PyPI, where its name could belong to anybody. The advice therefore installs the
extra's requirements directly, which works in any directory and however microos was installed.
"""

from __future__ import annotations

REQUIREMENTS = {
    "auth": ["joserfc>=1"],
    "cassandra": ["cassandra-driver>=3.29.2"],
    "cli": ["click>=8.1", "rich>=14"],
    "http": ["starlette>=0.40", "uvicorn>=0.30", "cloudevents>=2.2"],
    "memcached": ["pymemcache>=4"],
    "mysql": ["pymysql>=1.2"],
    "opensearch": ["opensearch-py>=2.8"],
    "otel": ["opentelemetry-sdk>=1.27", "opentelemetry-exporter-otlp-proto-http>=1.27"],
    "postgresql": ["psycopg[binary]>=3.2"],
    "pydantic": ["pydantic>=2.11"],
    "redis": ["redis>=5.3"],
    "yaml": ["pyyaml>=6"],
}
"""The extras of pyproject.toml, repeated because a vendored copy has no package metadata."""


def missing_extra(feature: str, extra: str) -> str:
    """Return the error message for using `feature` without `extra` installed."""
    requirements = " ".join(f"'{requirement}'" for requirement in REQUIREMENTS[extra])
    return f"{feature} requires the `{extra}` extra; run pip install {requirements}"
