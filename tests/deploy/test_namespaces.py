"""The errors on machines that cannot create network namespaces."""

import shutil
import sys

import pytest
from support.emulation import emulate
from support.expected_errors import raises

from comlad_deploy import namespaces


@pytest.mark.parametrize("devices", [0, 16_385])  # the limit is 2¹⁴ = 16,384 links
def test_refuses_an_invalid_number_of_links(devices: int) -> None:
    with raises("invalid-value"), emulate({}, devices):
        pass


def test_needs_linux(monkeypatch: pytest.MonkeyPatch) -> None:
    if sys.platform == "linux":
        monkeypatch.setattr(sys, "platform", "darwin")

    with raises("unavailable", "network") as caught, emulate({}, 1):
        pass

    assert sys.platform in str(caught.value)


@pytest.mark.skipif(sys.platform != "linux", reason="NOT TESTED HERE: requires Linux")
class TestOnLinux:
    def test_names_the_missing_program(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(shutil, "which", lambda name, path: None if name == "ip" else name)

        with raises("unavailable", "network") as caught:
            namespaces.check_requirements()

        assert "the program ip is missing; see docs/guides/troubleshooting.md" in str(caught.value)

    def test_names_the_guide_if_namespaces_are_forbidden(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(shutil, "which", lambda name, path: "/bin/false")

        with raises("unavailable", "network") as caught:
            namespaces.check_requirements()

        assert "docs/guides/troubleshooting.md" in str(caught.value)
