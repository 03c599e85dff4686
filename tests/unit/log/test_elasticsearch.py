"""A real Elasticsearch server ingests our log lines unchanged."""

import json
import logging
from pathlib import Path
from typing import Any

import pytest
from elasticsearch import Elasticsearch

import microos
from microos import blocking, log
from microos._base.telemetry.background_sender import flush
from microos.log import _output as output
from tests.support.app import PATIENCE, SETTINGS
from tests.support.spans import trace_id_of
from tests.unit.log.golden import GOLDEN

KEYWORDS = """
    ecs.version error.type log.level log.logger log.origin.file.name log.origin.function
    service.name service.node.name service.version span.id trace.id
"""

KEYWORD = {"type": "keyword", "ignore_above": 1024}

ECS_MAPPINGS = {
    "dynamic": "strict",  # Every field that we write must be one of these ECS fields.
    "date_detection": False,
    "dynamic_templates": [{"strings": {"match_mapping_type": "string", "mapping": KEYWORD}}],
    "properties": {
        **dict.fromkeys(KEYWORDS.split(), KEYWORD),
        **{name: {"type": "text"} for name in ("message", "error.message", "error.stack_trace")},
        **{name: {"type": "long"} for name in ("process.pid", "log.origin.file.line")},
        "@timestamp": {"type": "date"},
        "labels": {"type": "object", "dynamic": True},
    },
}
"""The mappings of ECS's index template, with `text` for the types that need further modules."""

AWKWARD_KEYS = ["http", "http.status", "http_status", "", " ", ".", "a..b", "a. ", "_id", "ü\ud800"]


def write_every_kind_of_line(file: Path) -> str:
    """Write a log file, and return the ID of the trace in which an order failed."""
    shop, logger = microos.Service("shop"), log.get("shop")

    @shop.rpc
    def order() -> None:
        logger.info("order received", order=17)
        raise LookupError("there is no lamp")

    log.setup(console=False, file=file)
    with blocking.open(shop, settings=SETTINGS) as node:
        node.wait_ready(PATIENCE)
        with microos.span("checkout") as span:
            with pytest.raises(microos.RemoteError):
                node.call(order)
            try:
                raise OSError("the disk is full")
            except OSError:
                logger.exception("cannot save the receipt")
    for value in (1, *(value for value, _ in GOLDEN), float("nan"), {"a": {}}, "x" * 100_000):
        logger.info("one label with many types", mixed=value)
    logger.info("awkward keys", **{key: number for number, key in enumerate(AWKWARD_KEYS)})
    logging.getLogger("plain").warning("%d left", 3, extra={"order": "o-1"}, stack_info=True)
    flush()
    return trace_id_of(span)


@pytest.mark.usefixtures("configured_logging")
@pytest.mark.parametrize("mappings", [ECS_MAPPINGS, {}], ids=["ecs", "dynamic"])
def test_every_kind_of_line_is_indexed(
    elasticsearch: str, mappings: dict[str, Any], tmp_path: Path
) -> None:
    output.uninstall()
    trace_id = write_every_kind_of_line(tmp_path / "log.json")
    lines = (tmp_path / "log.json").read_bytes().splitlines()
    index = f"lines-{len(mappings)}"

    with Elasticsearch(elasticsearch.replace("elasticsearch:", "http:")) as client:

        def search(field: str, value: str) -> list[dict[str, Any]]:
            found = client.search(index=index, query={"match_phrase": {field: value}}, size=100)
            return [hit["_source"] for hit in found["hits"]["hits"]]

        client.indices.create(index=index, mappings=mappings)
        body: Any = b"".join(b'{"create":{}}\n%s\n' % line for line in lines)
        results = client.bulk(index=index, body=body, refresh=True)["items"]

        assert [each["create"]["error"] for each in results if "error" in each["create"]] == []
        assert client.count(index=index)["count"] == len(lines)
        messages = {line["message"] for line in search("trace.id", trace_id)}
        assert messages == {"order received", "service.handler_failed", "cannot save the receipt"}
        assert [line["service.name"] for line in search("labels.order", "17")] == ["shop"]
        assert len(search("error.type", "OSError")) == len(search("message", "node.ready")) == 1
        assert len(search("error.stack_trace", "there is no lamp")) == 1
        (line,) = search("message", "awkward keys")
        labels = [json.loads(value) for name, value in line.items() if name.startswith("labels.")]
        assert labels == list(range(len(AWKWARD_KEYS)))
