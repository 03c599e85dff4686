"""No example publishes the cluster's metrics, which anyone who reaches their port can read.

A node with `--http` must not listen on all of a machine's addresses, because one of those is often
public.
"""

import re

import pytest

from tests.support.environments import ROOT, matching

WILDCARD = r"(?:0\.0\.0\.0|\[::\]|(?<=[ =\"']):(?=[\d:]))"

NODE = re.compile(rf"(?:--http(?![\w-])[\"', =]+(?:\{{\{{.*?)?|HTTP_ADDRESS=){WILDCARD}")
DOCKER = re.compile(r"(?:-p|--publish)[ =](?:0\.0\.0\.0:)?(?:\d+:)?7980\b")

IN_CONTAINERS = ["deploy/Dockerfile", "deploy/helm/microos/templates/statefulset.yaml"]
"""A container has only a private address. `tests/system/deploy/test_files.py` checks that Compose
publishes its ports on loopback, and that the chart admits only Prometheus."""


def publishes_metrics(text: str) -> bool:
    return bool(NODE.search(text) or DOCKER.search(text))


def test_no_example_publishes_the_metrics() -> None:
    patterns = ["*.md", "docs/**/*.md", "deploy/**/*", "examples/**/*.md", "examples/**/*.py"]
    files = [name for name in matching(*patterns) if (ROOT / name).is_file()]

    found = [name for name in files if publishes_metrics((ROOT / name).read_text(encoding="utf-8"))]

    assert sorted(found) == IN_CONTAINERS


@pytest.mark.parametrize(
    "example",
    [
        "microos-node --http {address}:7980",
        "HTTP_ADDRESS={address}:7980",
        "docker run --publish {address}:7980:7980 microos",
    ],
)
def test_only_a_wildcard_address_counts_as_published(example: str) -> None:
    assert publishes_metrics(example.format(address="0.0.0.0"))
    assert not publishes_metrics(example.format(address="10.0.0.5"))
