"""The choice of a proxy; tests/integration/multi_host/test_proxies.py has real ones."""

import os
from pathlib import Path

import pytest
from support.cluster import SMALL
from support.expected_errors import raises
from support.loopback import loopback_server

from comlad_device.connection.proxy import proxy_for


@pytest.mark.parametrize(
    ("variables", "url"),
    [
        ({}, None),
        ({"http_proxy": "http://a:1/", "https_proxy": "http://b:2/"}, "http://b:2"),
        ({"http_proxy": "http://a:1", "grpc_proxy": ""}, None),
        ({"HTTPS_PROXY": "a"}, "http://a:80"),
        ({"http_proxy": "http://me:secret@[::2]:1"}, "http://me:secret@[::2]:1"),
        ({"http_proxy": "socks5://a:1"}, None),
    ],
)
def test_uses_the_first_variable_that_is_set(
    monkeypatch: pytest.MonkeyPatch, variables: dict[str, str], url: str | None
) -> None:
    monkeypatch.setattr(os, "environ", dict(variables))

    proxy = proxy_for("server:5757")

    assert (proxy and proxy.url) == url
    assert "secret" not in f"{proxy} {proxy!r}"


@pytest.mark.parametrize(
    ("host", "no_proxy", "is_direct"),
    [
        ("localhost", "", True),
        ("[::1]", "", True),
        ("a.Example.org", "b, .example.org", True),
        ("a.example.org", "b,", False),
        ("a.example.org", "*", True),
        ("10.1.2.3", "10.0.0.0/8", True),
        ("11.1.2.3", "10.0.0.0/8,::1", False),
    ],
)
def test_is_bypassed_for_loopback_and_no_proxy(
    monkeypatch: pytest.MonkeyPatch, host: str, no_proxy: str, is_direct: bool
) -> None:
    monkeypatch.setattr(os, "environ", {"http_proxy": "http://a:1", "no_proxy": no_proxy})

    assert (proxy_for(f"{host}:5757") is None) == is_direct


def test_must_have_a_url(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "environ", {"http_proxy": "http://me:secret"})

    with raises("invalid-value", "http_proxy") as caught:
        proxy_for("server:5757")

    assert "secret" not in str(caught.value)


def test_is_not_used_by_grpc_on_loopback(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:1")

    with loopback_server(SMALL, tmp_path) as server, server.devices(range(4)):
        assert server.finish()["rounds"] == 10
