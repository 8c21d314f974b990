"""Certificates that are signed, revoked and replaced while real processes train."""

import json
import shutil
from pathlib import Path
from typing import Any

import pytest
from support.cluster import (
    PATIENCE_S,
    SAFE_DEADLINE_S,
    SMALL,
    Server,
    devices,
    run_comlad,
    serving,
    wait_until,
)

pytestmark = [pytest.mark.integration, pytest.mark.long]

EXPERIMENT: dict[str, Any] = SMALL | {
    "rounds": 10**7,
    "devices": {"count": 4, "quorum": 3, "deadline_s": SAFE_DEADLINE_S},
}


def comlad_keys(*words: object) -> None:
    done = run_comlad("keys", *words)
    assert done.returncode == 0, done.stderr


def enroll(site: Path, holder: str) -> Path:
    """Create a site's key and certificate; only the request and the certificate are exchanged."""
    request = site.with_suffix(".csr")
    comlad_keys(site, "--request")
    shutil.copy(site / "request.csr", request)
    comlad_keys(site.parent / "ca", "--sign", request, "--for", holder)
    comlad_keys(site, "--install", request.with_suffix(".crt"))
    return site


def wait_for_round(server: Server, *, complete: bool) -> None:
    """Wait for a new round that has, or does not have, the replies of all devices."""
    start = server.rounds_closed()

    def found() -> bool:
        lines = (server.out / "rounds.jsonl").read_text().split("\n")[start:-1]
        records = map(json.loads, lines)
        return any(bool(each["missing"] or each["rejected"]) != complete for each in records)

    wait_until(lambda: server.rounds_closed() > start and found(), "the round")


def test_a_device_joins_with_a_request_signed_during_the_run(tmp_path: Path) -> None:
    comlad_keys(tmp_path / "ca", "--init")
    own = enroll(tmp_path / "server", "server")
    group = enroll(tmp_path / "group", "0-2")

    with (
        serving(EXPERIMENT, tmp_path, keys=own) as server,
        devices(server.address, None, keys=group, options=["--log-level", "error"]),
    ):
        wait_for_round(server, complete=False)
        with devices(server.address, None, keys=enroll(tmp_path / "late", "3")) as (late,):
            wait_for_round(server, complete=True)
            comlad_keys(tmp_path / "ca", "--revoke", "3")
            shutil.copy(tmp_path / "ca" / "crl.pem", own)
            assert late.wait(PATIENCE_S) == 1
        wait_for_round(server, complete=False)
        with devices(server.address, None, keys=enroll(tmp_path / "new", "3")):
            wait_for_round(server, complete=True)

    files = [path for path in tmp_path.rglob("*") if path.is_file()]
    private = [path for path in files if b"PRIVATE KEY" in path.read_bytes()]
    assert sorted(path.parent.name for path in private) == ["ca", "group", "late", "new", "server"]
    assert len({path.read_bytes() for path in private}) == len(private)
