"""Optional dependencies, and the error message shown when one is missing.

microos is not published on PyPI, so a package with that name could be registered by a third party.
The message therefore suggests installing the extra's requirements directly, which works from any
directory and regardless of how microos was installed.
"""

REQUIREMENTS = {
    "auth": ["joserfc>=1.8", "zxcvbn>=4.5"],
    "cachelib": ["cachelib>=0.13"],
    "cassandra": ["cassandra-driver>=3.30"],
    "celery": ["celery>=5.5", "cronsim>=2.7", "tzdata>=2024.1"],
    "channels": ["channels>=4.2.2"],
    "cli": ["click>=8.3.3", "rich>=14"],
    "codegen": ["datamodel-code-generator>=0.118", "black>=26.3.1", "isort>=6"],
    "cron": ["cronsim>=2.7", "tzdata>=2024.1"],
    "dev": ["watchfiles>=1.1", "werkzeug>=3.1.9"],
    "django": ["django>=5.2.20"],
    "django-tasks": ["django-tasks>=0.12"],
    "elasticsearch": ["elasticsearch>=7.17"],
    "fastapi": ["fastapi>=0.135", "starlette>=1.11.2"],
    "flask": ["flask>=3.1.3"],
    "http": [
        "anyio>=4.17",
        "starlette>=1.11.2",
        "uvicorn>=0.56",
        "websockets>=15",
        "cloudevents>=2.2",
    ],
    "httpx": ["httpx>=0.27"],
    "kafka": ["confluent-kafka>=2.12.1"],
    "limits": ["limits>=5"],
    "memcached": ["pymemcache>=4"],
    "mysql": ["pymysql>=1.2.4", "sqlalchemy>=2.0.41"],
    "opensearch": ["opensearch-py>=2.8"],
    "otel": ["opentelemetry-sdk>=1.28", "opentelemetry-exporter-otlp-proto-http>=1.28"],
    "postgresql": ["psycopg[binary]>=3.2.10", "sqlalchemy>=2.0.41"],
    "pydantic": ["pydantic>=2.12"],
    "redis": ["redis>=6.1"],
    "requests": ["requests>=2.33"],
    "sql": ["sqlalchemy>=2.0.41"],
    "yaml": ["pyyaml>=6.0.3"],
}
"""The extras from pyproject.toml, duplicated here because vendored copies lack package metadata."""


def extra_of(error: ImportError) -> str | None:
    """Return the extra that provides the module that failed to import, if any."""
    cause = error.__cause__ if isinstance(error.__cause__, ImportError) else error
    package = (cause.name or "").partition(".")[0].replace("_", "-")
    if package == "starlette":
        return "http"  # The `fastapi` extra lists it only to exclude unsafe versions.
    # Prefer the smallest extra, because several include SQLAlchemy.
    for extra, requirements in sorted(REQUIREMENTS.items(), key=lambda each: len(each[1])):
        if package and any(requirement.startswith(package) for requirement in requirements):
            return extra
    return None


def missing_extra(feature: str, extra: str) -> str:
    """Return the error message for using `feature` without `extra` installed."""
    requirements = " ".join(f"'{requirement}'" for requirement in REQUIREMENTS[extra])
    return f"{feature} requires the `{extra}` extra; run pip install {requirements}"
