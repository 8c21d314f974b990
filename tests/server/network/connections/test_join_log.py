"""The records of who took part, and the warnings about roles, attacks, versions and duplicates."""

from pathlib import Path
from typing import Any

import pytest
from support.cluster import SMALL
from support.notices import codes, only_notice

from comlad import __version__
from comlad.algorithms.attacks._reversed import SignFlip
from comlad.errors import Notice
from comlad.experiment.attack_settings import attack_claim
from comlad.experiment.toml_tables import read_experiment
from comlad.rounds.attacker import AttackOptions
from comlad.wire.program_claim import ProgramClaim, Role
from comlad_server.monitoring.advice.during import RunAdvisor
from comlad_server.monitoring.advice.during.joins import JoinReview
from comlad_server.monitoring.console.log import EventLog
from comlad_server.network.connections.attack_claims import ExpectedAttack
from comlad_server.network.connections.duplicates import Duplicate
from comlad_server.network.connections.join_log import JoinLog
from comlad_server.network.connections.streams import Stream
from comlad_server.records.events.base import fan_out
from comlad_server.records.joins import JoinedDevices, VersionMismatch, joins_by_device
from comlad_server.records.notices import RunNotices
from comlad_server.setup.prepare import prepare
from comlad_server.storage.join_file import JoinFile

SIGN_FLIP = {"kind": "sign-flip"}
COMMAND = {"command": ["true"]}


async def write(_: bytes) -> None: ...


class Server:
    """A `JoinLog` for ten devices, and the warnings that it has logged."""

    def __init__(
        self, directory: Path, attack: Any = None, *, has_trained: bool = False, **devices: Any
    ) -> None:
        tables = SMALL | {"devices": {"count": 10, **devices}}
        if attack is not None:
            tables["attack"] = attack
        self.logged: list[Notice] = []
        self.file = JoinFile(directory)
        self._experiment = read_experiment(tables)
        advisor = RunAdvisor(self._experiment, RunNotices(self.logged.append))
        observe = fan_out([EventLog(10, clock=lambda: 0.0).observe, advisor.observe])
        expected = ExpectedAttack(self._experiment, prepare(self._experiment).objective)
        self.log = JoinLog(self.file, observe, attack=expected, has_trained=has_trained)

    def warnings(self) -> list[Notice]:
        """The warnings for the summary."""
        records = joins_by_device(self.log.summary())
        return JoinReview(self._experiment).warnings(records)

    def join(
        self, *devices: int, role: Role = "honest", version: str = __version__, host: int = 1
    ) -> None:
        stream = Stream(
            devices,
            write,
            f"ipv4:10.0.{host // 256}.{host % 256}:4000",
            claim=ProgramClaim(version, role),
        )
        self.log.add(stream)

    def join_attacker(self, *devices: int, factor: float, is_ready: bool = True) -> None:
        """Join as comlad-byzantine --attack sign-flip, whose default factor is -2."""
        claim = ProgramClaim(
            __version__, "byzantine", attack_claim(SignFlip(factor), AttackOptions())
        )
        stream = Stream(devices, write, "ipv4:10.0.0.1:4000", claim=claim)
        self.log.add(stream)
        if is_ready:
            self.log.add_attack(stream)


def test_names_wrong_attackers_at_their_join_and_at_the_start(tmp_path: Path) -> None:
    server = Server(tmp_path, SIGN_FLIP, byzantine=[0, 4, 6])

    server.join(7, 8, 9, role="byzantine")
    server.join(*range(7))
    server.log.start()

    extra, missing, complete = server.logged
    assert (extra.devices, missing.devices) == ((7, 8, 9), (0, 4, 6))
    assert missing.text.startswith("devices 0,4,6 joined as honest, contrary to devices.byzantine")
    assert extra.text.startswith("devices 7-9 joined as Byzantine, contrary to devices.byzantine")
    assert complete.devices == (0, 4, 6, 7, 8, 9)
    assert server.warnings() == [complete]


@pytest.mark.parametrize(
    ("attack", "devices", "roles"),
    [
        (SIGN_FLIP, {"byzantine": [1]}, ["honest", "byzantine"]),
        (SIGN_FLIP, {"byzantine": [1]}, ["unknown", "unknown"]),
        (SIGN_FLIP, {"byzantine": 3, "redraw": True}, ["byzantine"] * 10),
        (SIGN_FLIP, {"redraw": True}, ["honest"] * 10),
        (COMMAND, {"byzantine": [0, 1, 2]}, ["honest", "byzantine", "unknown", "honest"]),
        (None, {"tolerate": 3}, ["honest"] * 10),
    ],
    ids=["as configured", "silent", "redrawn", "none redrawn", "command", "production"],
)
def test_accepts_roles_that_fit_the_experiment(
    tmp_path: Path, attack: Any, devices: dict[str, Any], roles: list[Role]
) -> None:
    server = Server(tmp_path, attack, **devices)

    for device, role in enumerate(roles):
        server.join(device, role=role)
    server.log.start()

    assert server.logged == server.warnings() == []


@pytest.mark.parametrize(
    ("attack", "devices", "roles", "named"),
    [
        (SIGN_FLIP, {"byzantine": [0]}, ["honest"], (0,)),
        # Device 0 may well attack, and device 2 has not taken part.
        (SIGN_FLIP, {"byzantine": [0, 2]}, ["unknown", "byzantine"], (1,)),
        (SIGN_FLIP, {"byzantine": 1, "redraw": True}, ["honest"], (0,)),
        (COMMAND, {"byzantine": [0]}, ["honest", "byzantine"], (1,)),
        (None, {"tolerate": 3}, ["byzantine"], (0,)),
        (SIGN_FLIP, {"byzantine": [0]}, ["byzantine"] * 5, (1, 2, 3, 4)),
    ],
    ids=["no attacker", "silent", "redrawn", "command", "no attack", "half"],
)
def test_names_only_the_devices_with_a_wrong_role(
    tmp_path: Path,
    *,
    attack: Any,
    devices: dict[str, Any],
    roles: list[Role],
    named: tuple[int, ...],
) -> None:
    server = Server(tmp_path, attack, **devices)

    for device, role in enumerate(roles):
        server.join(device, role=role)

    warning = only_notice(server.warnings(), "roles-differ")
    assert warning.devices == named
    assert warning.text.endswith("start a new run with a matching devices.byzantine")


def test_names_each_different_attack_with_its_own_devices(tmp_path: Path) -> None:
    server = Server(tmp_path, SIGN_FLIP, byzantine=[6, 7, 8, 9])

    server.join_attacker(6, factor=-2)
    server.join_attacker(7, 8, factor=-10)
    server.join_attacker(9, factor=0.5)

    assert [notice.devices for notice in server.logged] == [(7, 8), (9,)]
    warning = only_notice(server.warnings(), "attack-differs")
    assert warning.devices == (7, 8, 9)
    assert warning.text.startswith(
        "devices 7-8 stated attack.factor = -10 (experiment: -2); "
        "device 9 stated attack.factor = 0.5 (experiment: -2); "
    )


@pytest.mark.parametrize("has_started", [False, True])
def test_forgets_a_wrong_attack_only_before_the_first_round(
    tmp_path: Path, has_started: bool
) -> None:
    server = Server(tmp_path, SIGN_FLIP, byzantine=[0])
    server.join_attacker(0, factor=-10)
    if has_started:
        server.log.start()

    server.join_attacker(0, factor=-2)

    assert codes(server.warnings()) == (["attack-differs"] if has_started else [])


def test_ignores_the_attack_of_a_process_that_never_becomes_ready(tmp_path: Path) -> None:
    server = Server(tmp_path, SIGN_FLIP, has_trained=True, byzantine=[0])

    server.join_attacker(0, factor=-10, is_ready=False)

    assert server.logged == server.warnings() == []


def test_a_resumed_run_remembers_an_attacker_that_restarted_with_a_different_attack(
    tmp_path: Path,
) -> None:
    crashed = Server(tmp_path, SIGN_FLIP, byzantine=[0])
    crashed.join_attacker(0, factor=-2)
    crashed.log.start()
    crashed.join_attacker(0, factor=-10)

    resumed = Server(tmp_path, SIGN_FLIP, has_trained=True, byzantine=[0])
    resumed.join_attacker(0, factor=-2)
    resumed.log.start()

    assert codes(crashed.logged) == ["attack-differs"]
    assert resumed.logged == resumed.warnings() == crashed.logged


def test_bounds_the_effects_of_ever_new_attacks(tmp_path: Path) -> None:
    server = Server(tmp_path, SIGN_FLIP, has_trained=True, byzantine=[0])

    for factor in range(100):
        server.join_attacker(0, factor=factor)

    (record,) = server.log.summary()
    assert len(record.attack_mismatches) == 8
    assert codes(server.logged) == ["attack-differs"]
    assert len(server.file.path.read_text().splitlines()) == 1 + 8  # the join, and each mismatch


def test_warns_about_a_different_version_but_not_an_unknown_one(tmp_path: Path) -> None:
    server = Server(tmp_path)

    server.join(0)
    server.join(1, version="unknown")
    server.join(2, 3, version="0.0.9")

    warning = only_notice(server.logged, "comlad-versions-differ")
    assert warning.devices == (2, 3)
    assert all(version in warning.text for version in ("0.0.9", __version__))
    assert server.warnings() == [warning]


def test_invented_versions_neither_hide_nor_change_those_of_other_devices(tmp_path: Path) -> None:
    server = Server(tmp_path, has_trained=True)
    for attacker in range(5):
        for index in range(8):
            server.join(attacker, version=f"9.{attacker}.{index}")

    server.join(7, version="0.0.9")

    warning = only_notice(server.warnings(), "comlad-versions-differ")
    honest, *invented, others, _ = warning.text.split("; ")
    assert honest == f"device 7 stated comlad 0.0.9 (server: {__version__})"
    assert invented[1].startswith("device 1 stated comlad 9.1.0 (server: ")
    assert others.startswith("devices 3-4 also")
    assert warning.devices == (0, 1, 2, 3, 4, 7)


def test_compares_a_version_with_that_of_the_server_at_the_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = Server(tmp_path, has_trained=True)
    before.join(0, 1)
    before.join(2, version="9.0")

    monkeypatch.setattr("comlad_server.network.connections.join_log.__version__", "9.0")
    upgraded = Server(tmp_path, has_trained=True)
    upgraded.join(0, 2, version="9.0")
    upgraded.join(1)

    warning = only_notice(upgraded.warnings(), "comlad-versions-differ")
    assert warning.devices == (1, 2)
    assert f"device 1 stated comlad {__version__} (server: 9.0)" in warning.text
    assert f"device 2 stated comlad 9.0 (server: {__version__})" in warning.text


@pytest.mark.parametrize("has_started", [False, True])
def test_forgets_a_wrong_program_only_before_the_first_round(
    tmp_path: Path, has_started: bool
) -> None:
    server = Server(tmp_path, SIGN_FLIP, byzantine=[0])
    server.join(0, role="honest")
    if has_started:
        server.log.start()

    server.join(0, role="byzantine")

    warnings = server.warnings()
    assert codes(warnings) == (["roles-differ"] if has_started else [])


@pytest.mark.parametrize("has_trained", [False, True])
def test_bounds_the_effects_of_ever_new_claims(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, has_trained: bool
) -> None:
    caplog.set_level("INFO")
    server = Server(tmp_path, has_trained=has_trained)

    for index in range(500):
        role: Role = "byzantine" if index % 2 else "honest"
        server.join(0, role=role, version=f"9.{index}", host=index)

    (record,) = server.log.summary()
    assert len(record.addresses) == len(record.versions) == (8 if has_trained else 1)
    assert sorted(codes(server.logged)) == ["comlad-versions-differ", "roles-differ"]
    assert len(caplog.records) == 3  # the limit per minute
    saved = server.file.path.read_text().splitlines() if server.file.path.exists() else []
    assert len(saved) == (8 if has_trained else 0)


def test_a_restart_keeps_the_records_despite_a_damaged_line(tmp_path: Path) -> None:
    crashed = Server(tmp_path)
    crashed.join(0, 1, 2)
    crashed.log.start()
    crashed.join(2, version="0.0.9", host=2)
    crashed.log.add_duplicate(Duplicate((2,), "10.0.0.1:4000", "10.0.0.2:4000"))
    with crashed.file.path.open("ab") as file:
        file.write(b'{"devices": [1], "addr')

    resumed = Server(tmp_path, has_trained=True)
    resumed.join(3)
    resumed.log.start()

    assert Server(tmp_path).log.summary() == [
        JoinedDevices(("10.0.0.1",), (__version__,), ("honest",), devices=(0, 1, 3)),
        JoinedDevices(
            addresses=("10.0.0.1", "10.0.0.2"),
            versions=(__version__, "0.0.9"),
            roles=("honest",),
            duplicates=("10.0.0.1:4000", "10.0.0.2:4000"),
            version_mismatches=(VersionMismatch(device="0.0.9", server=__version__),),
            devices=(2,),
        ),
    ]
    assert codes(resumed.logged) == ["comlad-versions-differ", "duplicate-processes"]


def test_an_unwritable_file_does_not_prevent_a_join(tmp_path: Path) -> None:
    server = Server(tmp_path / "missing", has_trained=True)

    server.join(0)
    server.join(1)

    assert codes(server.logged) == ["joins-not-saved"]
    assert server.log.summary()[0].devices == (0, 1)
