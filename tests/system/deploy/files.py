"""Reads `deploy/` and the deployment guide's snippets, with the real tools where possible."""

import json
import os
import re
import shlex
import subprocess
from configparser import ConfigParser, SectionProxy
from pathlib import Path
from typing import Any

import yaml

from tests.support.guides import runbook_steps
from tests.support.servers.programs import program

ROOT = Path(__file__).parents[3]

DEPLOY = ROOT / "deploy"

CHART = DEPLOY / "helm/microos"

PAGE = (ROOT / "docs/operations/deployment.md").read_text(encoding="utf-8")


def snippet(name: str) -> str:
    """Return the code block of the deployment guide whose first line is `# NAME`."""
    [code] = re.findall(rf"```\w+\n# {re.escape(name)}\n(.*?)```", PAGE, re.DOTALL)
    return str(code)


def runbook_commands(page: str, heading: str) -> list[str]:
    """Return the shell commands in a section of a runbook."""
    return [command for step in runbook_steps(page, heading) for command in step]


def run(tool: str, *arguments: str | Path, given: str = "", **environment: str) -> str:
    """Run a tool in the root of the repository, and return its output.

    Raises:
        RuntimeError: If it fails.
    """
    done = subprocess.run(
        [program(tool), *arguments],
        cwd=ROOT,
        env=os.environ | environment,
        input=given,
        text=True,
        capture_output=True,
        check=False,
    )
    if done.returncode:
        raise RuntimeError(done.stdout + done.stderr)
    return done.stdout


def dockerfile() -> list[tuple[str, str]]:
    """Return the Dockerfile's instructions and their arguments."""
    text = (DEPLOY / "Dockerfile").read_text(encoding="utf-8").replace("\\\n", "")
    return re.findall(r"(?m)^([A-Z]+) (.*)", text)


def variables(text: str) -> dict[str, str]:
    """Parse `NAME=VALUE` words, as in an environment file."""
    return dict(word.split("=", 1) for word in shlex.split(text, comments=True))


def unit() -> SectionProxy:
    """Return the `[Service]` section of the systemd unit."""
    parser = ConfigParser(interpolation=None)
    parser.read(DEPLOY / "systemd/microos.service")
    return parser["Service"]


def compose(secret: str) -> dict[str, Any]:
    """Return the resolved Compose services, including the guide's application."""
    return dict(compose_project(secret)["services"])


def compose_project(secret: str) -> dict[str, Any]:
    """Return the whole resolved Compose file."""
    arguments = ["--file", "deploy/compose.yaml", "--file", "-", "config", "--format", "json"]
    output = run(
        "docker-compose",
        *arguments,
        given=snippet("compose.override.yaml"),
        MICROOS_SECRET=secret,
        GRAFANA_PASSWORD="password",
    )
    return dict(json.loads(output))


def chart(*options: str) -> dict[str, Any]:
    """Render the chart, and key its manifests by kind. Of the ConfigMaps, the last one remains."""
    return {each["kind"]: each for each in manifests(*options)}


def manifests(*options: str) -> list[Any]:
    """Render the chart with the guide's `helm upgrade` options and these."""
    [documented] = re.findall(r"(?m)^helm upgrade --install (.*)", PAGE.replace("\\\n", ""))
    output = run("helm", "template", *shlex.split(documented), *options)
    return [each for each in yaml.safe_load_all(output) if each]


def config_maps(*options: str) -> dict[str, dict[str, str]]:
    """Return the data of the chart's ConfigMaps, by name."""
    found = [each for each in manifests(*options) if each["kind"] == "ConfigMap"]
    return {each["metadata"]["name"]: each["data"] for each in found}


def load(path: str) -> Any:
    """Parse a YAML file in `deploy/`."""
    return yaml.safe_load((DEPLOY / path).read_bytes())
