"""The files in `deploy/`, checked in isolation. `test_incidents.py` runs them on real processes."""

import re
import shlex
import subprocess
from pathlib import Path
from typing import Any

import click
import pytest
import yaml

from microos._cli.commands import cli
from microos.metrics._prometheus import render_cluster
from microos.metrics._reports import MetricRequest
from tests.support.servers.programs import program
from tests.support.simulator.scenario import Cluster, run_cluster
from tests.system.incidents.prometheus import DEPLOY, dashboard, dashboard_queries

ALERTS = DEPLOY / "prometheus/alerts.yml"

RUNBOOKS = DEPLOY.parent / "docs/runbooks"

COLLECTOR = 'microos_collector_up{job="microos",collector="health"}'

FINDING = 'microos_health_findings{job="microos",instance="cluster",check="%s",level="%s"}'


def rules() -> list[dict[str, Any]]:
    found: list[dict[str, Any]] = yaml.safe_load(ALERTS.read_bytes())["groups"][0]["rules"]
    return found


def test_each_alert_has_a_severity_a_summary_and_a_runbook() -> None:
    index = (RUNBOOKS / "README.md").read_text(encoding="utf-8")
    pages = [DEPLOY.parent / rule["annotations"]["runbook"] for rule in rules()]

    assert sorted(pages) == sorted(RUNBOOKS.glob("alerts/*.md"))
    for rule, page in zip(rules(), pages, strict=True):
        name, severity = rule["alert"], rule["labels"]["severity"]
        title, *sections = re.findall(r"(?m)^#+ (.+)", page.read_text(encoding="utf-8"))
        assert severity in ("critical", "warning")
        assert rule["annotations"]["summary"]
        assert title.startswith(f"{name}: ")
        assert sections == ["Symptom", "Impact", "Diagnosis", "Remedy", "Verification"]
        assert f"| [`{name}`](alerts/{page.name}) | {severity} |" in index


def test_the_commands_in_alert_runbooks_parse() -> None:
    text = "".join(page.read_text(encoding="utf-8") for page in RUNBOOKS.glob("alerts/*.md"))
    lines = re.findall(r"(?m)^microos ([a-z].*)(?=[^`]*^```$)", text)
    lines += re.findall(r"`microos ([^`]+)`", text)

    assert len(lines) > 50
    for line in lines:
        command: click.Command = cli
        arguments = shlex.split(line)
        while isinstance(command, click.Group):
            _, found, arguments = command.resolve_command(click.Context(command), arguments)
            assert found is not None
            command = found
        command.make_context(line, arguments)  # This raises UsageError, but runs nothing.


@pytest.mark.sim
def test_the_rules_use_only_metrics_and_checks_that_exist() -> None:
    expressions = " ".join(rule["expr"] for rule in rules())
    sources = "".join(
        path.read_text("utf-8") for path in DEPLOY.parent.glob("microos/monitor/_rules/*.py")
    )
    checks = "|".join(re.findall(r'check(?:=|!~)"([^"]+)"', expressions)).split("|")

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        exported = render_cluster(
            await cluster[0].metrics._reporter.scrape(MetricRequest("scrape"), 1.0)
        )

        used = set(re.findall(r"\bmicroos_\w+", expressions))
        assert used <= set(re.findall(r"(?m)^# TYPE (\w+)", exported))

    run_cluster(scenario, 1)
    assert set(checks) <= set(re.findall(r'\bFinding\(\s*"(\w+)"', sources))


def test_the_dashboard_defines_the_variables_that_it_uses() -> None:
    defined = {variable["name"] for variable in dashboard()["templating"]["list"]}

    used = set(re.findall(r"\$([a-z]\w+)", " ".join(dashboard_queries())))

    assert defined == used | {"datasource"}


@pytest.mark.srv
def test_promtool_accepts_the_configuration_and_the_rules() -> None:
    config = DEPLOY / "prometheus/prometheus.yml"

    subprocess.run([program("promtool"), "check", "config", "--lint-fatal", config], check=True)


@pytest.mark.srv
def test_each_lasting_problem_fires_exactly_one_alert(tmp_path: Path) -> None:
    def case(series: dict[str, str], alert: str) -> dict[str, Any]:
        series = {COLLECTOR: "1x20", **series}
        query = 'count by (alertname) (ALERTS{alertstate="firing"})'
        samples = [{"labels": f'{{alertname="Microos{alert}"}}', "value": 1}] if alert else []
        return {
            "interval": "1m",
            "input_series": [{"series": name, "values": v} for name, v in series.items()],
            "promql_expr_test": [{"expr": query, "eval_time": "15m", "exp_samples": samples}],
        }

    cases = [
        case({}, ""),
        case({FINDING % ("node_down", "critical"): "1x20"}, "NodeDown"),
        case({FINDING % ("node_down", "warning"): "1x20"}, "WarningFinding"),
        case({FINDING % ("error_rate", "critical"): "1x20"}, "HighErrorRate"),
        case({FINDING % ("error_rate", "warning"): "1x20"}, "WarningFinding"),
        case(
            {
                FINDING % ("disk_full", "warning"): "1 stale " * 10,
                FINDING % ("disk_full", "critical"): "stale 1 " * 10,
            },
            "WarningFinding",
        ),
        case({FINDING % ("crash_loop", "warning"): "1x20"}, "CrashLoop"),
        case({FINDING % ("failed_tasks", "warning"): "1x20"}, "FailedTasks"),
        case({FINDING % ("failed_compensations", "warning"): "1x20"}, "FailedCompensations"),
        case({FINDING % ("lock_held", "warning"): "1x20"}, "LockStuck"),
        case({FINDING % ("from_a_later_release", "critical"): "1x20"}, "CriticalFinding"),
        case({'microos_events_expired_total{group="mailer"}': "0x10 3x10"}, "EventsExpired"),
        case({COLLECTOR: "0x20"}, "MetricsIncomplete"),
        case({COLLECTOR: "1 stale"}, "Unmonitored"),
    ]
    tests = tmp_path / "tests.yml"
    tests.write_text(yaml.safe_dump({"rule_files": [str(ALERTS)], "tests": cases}))

    subprocess.run([program("promtool"), "test", "rules", tests], check=True)


@pytest.mark.srv
@pytest.mark.parametrize(
    ("values", "fires"),
    [
        pytest.param("_x99 2x20", True, id="first loss"),
        pytest.param("2x9 stale _x89 5x20", True, id="loss during downtime"),
        pytest.param("5x9 stale _x89 2x20", True, id="loss after a reset"),
        pytest.param("2x97 stale _ 2x20", False, id="restart"),
        pytest.param("2x9 stale _x89 2x20", False, id="downtime"),
        pytest.param("2x9 _x90 2x20", False, id="Prometheus was stopped"),
        pytest.param("2x99 0x20", False, id="reset"),
    ],
)
def test_expired_events_fire_for_ten_minutes_even_if_no_scrape_saw_the_counter_rise(
    values: str, fires: bool, tmp_path: Path
) -> None:
    query = 'count(ALERTS{alertname="MicroosEventsExpired", alertstate="firing", group="mailer"})'
    firing = [{"labels": "{}", "value": 1}] if fires else []
    case = {
        "interval": "1m",
        "input_series": [
            {"series": 'microos_events_expired_total{group="mailer"}', "values": values}
        ],
        "promql_expr_test": [
            {"expr": query, "eval_time": time, "exp_samples": samples}
            for time, samples in [("101m", firing), ("108m", firing), ("112m", [])]
        ],
    }
    tests = tmp_path / "tests.yml"
    tests.write_text(yaml.safe_dump({"rule_files": [str(ALERTS)], "tests": [case]}))

    subprocess.run([program("promtool"), "test", "rules", tests], check=True)
