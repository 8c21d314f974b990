"""The [network] table of an experiment."""

import tomllib
from pathlib import Path

import pytest
import tomli_w
from support.paths import ROOT

from comlad.errors import ConfigError
from comlad.experiment.experiment import Experiment
from comlad.experiment.toml_tables import fixed_settings, read_experiment, write_experiment
from comlad.links.link import Link, Rate, Trace
from comlad.links.table import PROFILES, Network

BASE = 'step.learning_rate = 0.1\nrounds = 2\ndevices.count = 6\nproblem.kind = "quadratic"\n'
MIXED = """
[network]
profile = "dsl"
rtt_ms = 80
loss = 0.01
server = { egress = "8mbit", outages = [{ from_s = 1, for_s = 2, every_s = 9 }] }
groups.far = { devices = "1-2", profile = "satellite", uplink = "8kbit" }
groups.car = { devices = [4], downlink = { trace = "car.down" }, loss = 0 }
"""


def experiment_of(text: str, directory: Path | None = None) -> Experiment:
    return read_experiment(tomllib.loads(BASE + text), directory)


def network_of(text: str, directory: Path | None = None) -> Network:
    network = experiment_of(text, directory).network
    assert network is not None
    return network


def test_gives_each_device_the_most_specific_keys(tmp_path: Path) -> None:
    (tmp_path / "car.down").write_text("1\n2\n")
    network = network_of(MIXED, tmp_path)

    home, far, _, _, car, _ = network.links(6)

    assert (home.up.capacity, home.up.delay_s, home.down.loss) == (Rate(48_000), 0.04, 0.01)
    assert (far.up.capacity, far.up.delay_s, far.down.loss) == (Rate(1000), 0.325, 0.01)
    assert (car.up.capacity, car.up.loss) == (Rate(48_000), 0)
    assert car.down.starting_at(0).capacity == Trace((0, 1), 2)
    assert network.server_link().down.capacity == Rate(10**6)
    assert network.server_link().up.departure(1, 10**9) == 3
    assert network.trace_files() == [tmp_path / "car.down"]


def test_gives_each_device_its_own_position_in_a_trace(tmp_path: Path) -> None:
    (tmp_path / "trace").write_text("1000000\n")
    network = network_of('[network]\nuplink.trace = "trace"\ndownlink.trace = "trace"', tmp_path)

    links = network.links(6, seed=1)

    assert len({link.up.departure(0, 1500) for link in links}) == 6
    assert all(link.up == link.down for link in links)
    assert network.links(3, seed=1) == links[:3]
    assert set(network.links(6, seed=2)).isdisjoint(links)


def test_has_unlimited_links_if_empty() -> None:
    network = network_of("[network]")

    assert [*network.links(1), network.server_link()] == [Link(), Link()]


@pytest.mark.parametrize("text", [MIXED, "[network]", ""])
def test_is_written_back(text: str) -> None:
    experiment = experiment_of(text)

    assert read_experiment(tomllib.loads(tomli_w.dumps(write_experiment(experiment)))) == experiment
    assert ("network" in write_experiment(experiment)) == bool(text)


def test_may_change_when_a_run_is_resumed() -> None:
    assert fixed_settings(experiment_of(MIXED)) == fixed_settings(experiment_of(""))


def test_splits_processes_by_group() -> None:
    assert network_of(MIXED).split([(0, 1, 2, 3), (4, 5)]) == ((0, 3), (1, 2), (4,), (5,))


def test_reads_traces_only_for_the_links(tmp_path: Path) -> None:
    network = network_of(MIXED, tmp_path)

    with pytest.raises(ConfigError) as caught:
        network.links(6)

    assert (caught.value.key, caught.value.code) == ("network.groups.car.downlink", "unreadable")


@pytest.mark.parametrize(
    ("text", "key", "code"),
    [
        (' = "dsl"', "", "wrong-type"),
        ('.profile = "5g"', ".profile", "unknown-name"),
        ('.uplink = "10mbps"', ".uplink", "invalid-value"),
        (".uplink = 10", ".uplink", "wrong-type"),
        (".rtt = 10", ".rtt", "renamed"),
        (".rtt_ms = nan", ".rtt_ms", "invalid-value"),
        (".loss = 1", ".loss", "invalid-value"),
        ('.congestion = "a b"', ".congestion", "invalid-value"),
        ('.server.uplink = "1mbit"', ".server.uplink", "renamed"),
        (
            ".outages = [{ from_s = 0, for_s = 2, every_s = 2 }]",
            ".outages.every_s",
            "invalid-value",
        ),
        (".outages = [{ from_s = 0 }]", ".outages.for_s", "missing"),
        (".groups = [{ devices = 1 }]", ".groups", "wrong-type"),
        (".groups.a.loss = 0.1", ".groups.a.devices", "missing"),
        (".groups.a.devices = 2", ".groups.a.devices", "invalid-value"),  # an ID or a count
        (".groups.a.devices = [6]", ".groups.a.devices", "invalid-value"),
        (".groups.a.devices = []", ".groups.a.devices", "invalid-value"),
        ('.groups = { a.devices = "0-2", b.devices = [2] }', ".groups.b.devices", "conflict"),
    ],
)
def test_rejects(text: str, key: str, code: str) -> None:
    with pytest.raises(ConfigError) as caught:
        experiment_of("network" + text)

    assert (caught.value.key, caught.value.code) == ("network" + key, code)


def test_is_documented_with_every_profile() -> None:
    page = (ROOT / "docs/guides/measure-bandwidth.md").read_text("utf-8")

    assert network_of(page.partition("```toml")[2].partition("```")[0]).groups
    for name, (downlink, uplink, rtt_ms, _) in PROFILES.items():
        assert f"| `{name}` | {downlink} | {uplink} | {rtt_ms:g} ms |" in page
