"""An index template that suits logs, and would break every guarantee of a table."""

import json
from typing import Any
from urllib.request import Request

from tests.support.urls import open_url


def rest(server: str, method: str, path: str, body: object = None) -> Any:
    """Call the REST API of the search engine with this database URL."""
    url = f"http://{server.partition('://')[2]}{path}"
    data = None if body is None else json.dumps(body).encode()
    request = Request(url, data, {"Content-Type": "application/json"}, method=method)
    with open_url(request, timeout=60.0) as response:
        return json.load(response)


def install_log_template(server: str, name: str) -> str:
    """Apply the template to the database with this name, and return the database's URL."""
    settings: dict[str, object] = {
        "number_of_shards": 2,
        "refresh_interval": -1,
        "hidden": True,
        "translog.durability": "async",
        # Our servers have no ingest processors, but a missing pipeline fails every write too.
        "default_pipeline": "logs",
        "final_pipeline": "logs",
    }
    mappings: dict[str, object] = {
        "dynamic": "strict",
        "properties": {
            "@timestamp": {"type": "date"},
            "message": {"type": "text"},
            "tags": {"type": "keyword"},
            "host": {"properties": {"name": {"type": "keyword"}}},
            "user": {"type": "text"},  # The tests have a field with this name.
        },
    }
    if server.startswith("opensearch"):
        settings["replication.type"] = "SEGMENT"
        # These can't be overridden on Elasticsearch, where they are rejected instead.
        mappings |= {"_source": {"excludes": ["_data"]}, "_routing": {"required": True}}
    else:
        settings["mapping.ignore_above"] = 2
    template = {"settings": settings, "mappings": mappings}
    body = {"index_patterns": [f"{name}-*"], "template": template}
    rest(server, "PUT", f"/_index_template/{name}", body)
    return f"{server}/{name}"
