"""The errors on machines that cannot create network namespaces."""

import shutil
import sys
from pathlib import Path

import pytest
from support.expected_errors import raises

from comlad_deploy import namespaces
from comlad_deploy.emulation import emulate


@pytest.mark.parametrize("devices", [0, 16_385])  # the limit is 2¹⁴ = 16,384 links
def test_refuses_an_invalid_number_of_links(devices: int) -> None:
    with raises("invalid-value"), emulate({}, devices):
        pass


def test_refuses_a_process_with_two_links() -> None:
    with raises("invalid-value", "processes"), emulate({"groups": {"a": {"devices": 0}}}, [[0, 1]]):
        pass


def test_needs_linux(monkeypatch: pytest.MonkeyPatch) -> None:
    if sys.platform == "linux":
        monkeypatch.setattr(sys, "platform", "darwin")

    with raises("unavailable", "network") as caught, emulate({}, 1):
        pass

    assert sys.platform in str(caught.value)


@pytest.mark.skipif(sys.platform != "linux", reason="NOT TESTED HERE: requires Linux")
class TestOnLinux:
    def test_names_the_missing_package(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(shutil, "which", lambda name, path: None if name == "ip" else name)

        with raises("unavailable", "network") as caught:
            namespaces.check_requirements()

        assert "iproute2" in str(caught.value)

    @pytest.mark.parametrize(
        ("file", "value", "fix"),
        [
            ("kernel/apparmor_restrict_unprivileged_userns", 1, "unprivileged_userns=0"),
            ("kernel/unprivileged_userns_clone", 0, "kernel.unprivileged_userns_clone=1"),
            ("user/max_user_namespaces", 0, "user.max_user_namespaces="),
            ("user/max_user_namespaces", 500, "seccomp=unconfined"),
        ],
    )
    def test_names_the_setting_that_forbids_user_namespaces(
        self, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, file: str, value: int, fix: str
    ) -> None:
        (tmp_path / file).parent.mkdir()
        (tmp_path / file).write_text(f"{value}\n")
        monkeypatch.setattr(namespaces, "_SYSCTLS", tmp_path)
        monkeypatch.setattr(shutil, "which", lambda name, path: "/bin/false")

        with raises("unavailable", "network") as caught:
            namespaces.check_requirements()

        assert fix in str(caught.value)
