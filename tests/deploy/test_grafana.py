"""The Grafana dashboard and the queries of docs/guides/monitoring.md use existing metrics."""

import json
import re
from typing import Any

import pytest
import yaml
from support.paths import ROOT
from support.run_events import metric_labels

from comlad_deploy.compose_file import compose_file

METRICS = ROOT / "deploy" / "metrics"
DASHBOARD = json.loads((METRICS / "grafana" / "dashboards" / "comlad.json").read_text("utf-8"))
PANELS = [panel for panel in DASHBOARD["panels"] if panel["type"] != "row"]
DRAWN = [target["expr"] for panel in PANELS for target in panel["targets"]]
GUIDE = (ROOT / "docs/guides/monitoring.md").read_text("utf-8")
TABLE = GUIDE.partition("| Query | Result |")[2].partition("\n\n")[0]
DOCUMENTED = re.findall(r"^\| `(.*?)` \|", TABLE, re.MULTILINE)
# The labels that Prometheus adds to each sample.
ADDED = {"instance", "job"}


@pytest.fixture(scope="module")
def labels() -> dict[str, set[str]]:
    """The labels of each metric of a server."""
    return {name: labels | ADDED for name, labels in metric_labels().items()}


def selected(query: str) -> list[tuple[str, set[str]]]:
    """The metrics of a query, each with the labels by which it is selected."""
    found = re.findall(r"(comlad_\w+)(?:\{(.*?)\})?", query)
    return [(name, set(re.findall(r"(\w+)=", labels))) for name, labels in found]


@pytest.mark.parametrize("query", [*DRAWN, *DOCUMENTED])
def test_queries_select_metrics_and_labels_that_exist(
    query: str, labels: dict[str, set[str]]
) -> None:
    assert DOCUMENTED
    assert selected(query)
    for name, by in selected(query):
        assert by <= labels[name], name


@pytest.mark.parametrize("query", [query for query in DRAWN + DOCUMENTED if "group_left" in query])
def test_rates_are_divided_by_those_of_the_same_server(query: str) -> None:
    rounds = r"(rate|clamp_min\(increase)\(comlad_rounds_total"

    assert re.search(rf" / on\(instance\) group_left {rounds}", query)


def test_legends_name_labels_that_exist(labels: dict[str, set[str]]) -> None:
    for panel in PANELS:
        for target in panel["targets"]:
            name, _ = selected(target["expr"])[0]
            assert set(re.findall(r"\{\{(\w+)\}\}", target["legendFormat"])) <= labels[name]


def test_the_dashboard_shows_every_metric(labels: dict[str, set[str]]) -> None:
    assert {name for query in DRAWN for name, _ in selected(query)} == set(labels)


def test_queries_use_variables_that_exist() -> None:
    used = {name for query in DRAWN for name in re.findall(r"\$(\w+)", query)}

    assert used <= {variable["name"] for variable in DASHBOARD["templating"]["list"]}


def test_faults_are_shown_even_if_no_round_closes() -> None:
    (query,) = (query for query in DRAWN if "comlad_faults_total" in query)

    assert "clamp_min(increase(comlad_rounds_total" in query


def test_rounds_at_risk_are_shown_before_the_first_checkpoint() -> None:
    (query,) = (query for query in DRAWN if "comlad_checkpoint_round" in query)

    assert " or 0 * comlad_round{" in query


def test_percentage_axes_span_0_to_100() -> None:
    fields = [panel["fieldConfig"]["defaults"] for panel in PANELS]

    ranges = {(each["min"], each["max"]) for each in fields if each["unit"] == "percentunit"}

    assert ranges == {(0, 1)}


def test_gaps_do_not_show_the_text_of_an_empty_panel() -> None:
    # Grafana also displays noValue for a gap in a series, unless a mapping matches null.
    for panel in PANELS:
        field = panel["fieldConfig"]["defaults"]
        matches = [mapping["options"].get("match") for mapping in field.get("mappings", [])]
        assert "noValue" not in field or "null" in matches, panel["title"]


def test_prometheus_asks_the_address_where_the_server_has_its_metrics() -> None:
    services: dict[str, Any] = yaml.safe_load(compose_file(1))["services"]
    config = yaml.safe_load((METRICS / "prometheus.yml").read_text("utf-8"))

    (target,) = config["scrape_configs"][0]["static_configs"][0]["targets"]
    host, _, port = services["server"]["environment"]["METRICS"].partition(":")

    assert target == f"server:{port}"
    assert services["server"]["networks"]["metrics"]["aliases"] == [host]


def test_only_this_host_can_open_prometheus_and_grafana() -> None:
    services: dict[str, Any] = yaml.safe_load(compose_file(1))["services"]
    ports = {name: service["ports"] for name, service in services.items() if "ports" in service}
    del ports["server"]  # that of the dashboard

    assert ports == {"prometheus": ["127.0.0.1:9090:9090"], "grafana": ["127.0.0.1:3000:3000"]}
    assert all(services[name]["profiles"] == ["metrics"] for name in ports)
