"""The commands for invitations and signing requests in the documentation.

Each host is a directory of this machine.
"""

import shutil
from contextlib import ExitStack
from pathlib import Path

import pytest
from support.cluster import SMALL, free_address, serving, summary_in
from support.document_text import code_blocks, read_page
from support.page_hosts import complete, follow, make_hosts

pytestmark = [pytest.mark.central, pytest.mark.integration, pytest.mark.long]

PAGE = read_page("docs/guides/multi-host.md")
_, _, WITHOUT_SSH = PAGE.partition("\n## Invite a machine without SSH\n")
INVITATIONS, _, CERTIFICATES = WITHOUT_SSH.partition("\n## Manage keys and certificates\n")
KEYS, _, SIGNING = CERTIFICATES.partition("\n### Signing requests\n")


@pytest.fixture
def port() -> int:
    return int(free_address().rpartition(":")[2])


def run_step(hosts: Path, place: str, block: str, port: int) -> str:
    with follow(hosts, place, block, port) as process:
        return complete(process)


def test_invited_machines_give_a_result(tmp_path: Path, port: int) -> None:
    make_hosts(tmp_path, ["home", "host-a", "host-b"], PAGE)
    start, honest, attackers, report = code_blocks(INVITATIONS, "sh")
    list_and_renew, replace, revoke = code_blocks(KEYS, "sh")
    invite, program, options = start.partition("comlad-server")
    keys = tmp_path / "home/keys"

    run_step(tmp_path, "home", invite, port)
    shutil.copy(keys / "devices-0-6.invitation", tmp_path / "host-a")
    shutil.copy(keys / "devices-7-9.invitation", tmp_path / "host-b")
    with ExitStack() as stack:
        guests = [
            stack.enter_context(follow(tmp_path, "host-a", honest, port)),
            stack.enter_context(follow(tmp_path, "host-b", attackers, port)),
        ]
        run_step(tmp_path, "home", program + options, port)
        for guest in guests:
            assert guest.stderr is not None
            assert any("waiting for the next run" in line for line in guest.stderr)
    output = run_step(tmp_path, "home", report, port)

    summary = summary_in(tmp_path / "home/out")
    assert summary["transport"] == "mtls"
    assert summary["rounds"] == 20
    assert summary["loss"]["final"] < summary["loss"]["initial"]
    assert "the same model, bit for bit" in output
    assert "0-6" in run_step(tmp_path, "home", list_and_renew, port)
    assert "the key of devices 0-6" in run_step(tmp_path, "home", replace, port)
    assert "the key of devices 7-9" in run_step(tmp_path, "home", revoke, port)


def test_a_site_joins_with_a_signing_request(tmp_path: Path, port: int) -> None:
    make_hosts(tmp_path, ["home", "site"], PAGE)
    request, sign, join = code_blocks(SIGNING, "sh")
    experiment = SMALL | {"devices": {"count": 7}}

    run_step(tmp_path, "site", request, port)
    shutil.copy(tmp_path / "site/site/request.csr", tmp_path / "home")
    run_step(tmp_path, "home", f"{sign}comlad keys keys --devices 7", port)
    shutil.copy(tmp_path / "home/request.crt", tmp_path / "site")
    listen = f"127.0.0.1:{port}"
    with serving(experiment, tmp_path, listen=listen, keys=tmp_path / "home/keys") as server:
        run_step(tmp_path, "site", join, port)
        summary = server.finish()

    assert (summary["rounds"], summary["transport"]) == (10, "mtls")
    key = (tmp_path / "site/site/key.pem").read_bytes()
    files = [path for path in (tmp_path / "home").rglob("*") if path.is_file()]
    assert not any(key in path.read_bytes() for path in files)
