"""The commands of docs/guides/multi-host.md, each host a directory of this machine."""

import re
import shutil
from contextlib import ExitStack
from pathlib import Path

import pytest
from support.cluster import free_address, summary_in
from support.page_hosts import complete, follow, make_hosts

pytestmark = pytest.mark.integration

ROOT = Path(__file__).parent.parent.parent
PAGE = (ROOT / "docs/guides/multi-host.md").read_text("utf-8")
# The steps from bare hosts to a result; other commands are bash blocks.
STEPS = re.findall(r"^```sh\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)
HOSTS = ["server", "host-a", "host-b"]
PLACES = ["one machine", *HOSTS, "home", *HOSTS, "home", "home", "home"]


@pytest.fixture
def hosts(tmp_path: Path) -> Path:
    """A directory for each place of the steps, with an scp between them."""
    make_hosts(tmp_path, PLACES, PAGE)
    return tmp_path


@pytest.mark.long
def test_the_steps_give_a_result(hosts: Path) -> None:
    port = int(free_address().rpartition(":")[2])
    _, *keys, server, host_a, host_b, watch, result, revoke = zip(PLACES, STEPS, strict=True)

    for step in keys:
        with follow(hosts, *step, port) as process:
            complete(process)
    with ExitStack() as stack:
        running = [stack.enter_context(follow(hosts, *step, port)) for step in (server, watch)]
        watching = running[1].stdout
        assert watching is not None
        assert watching.readline()  # it must be connected before the run ends
        devices = [stack.enter_context(follow(hosts, *step, port)) for step in (host_a, host_b)]
        for process in running:
            complete(process)
        for process in devices:
            assert process.stderr is not None
            assert any("waiting for the next run" in line for line in process.stderr)
    with follow(hosts, *result, port) as process:
        output = complete(process)
    with follow(hosts, *revoke, port) as process:
        complete(process)

    summary = summary_in(hosts / "home" / "out")
    assert summary["transport"] == "mtls"
    assert summary["rounds"] == 20
    assert summary["loss"]["final"] < summary["loss"]["initial"]
    assert "the same model, bit for bit" in output
    assert (hosts / "server" / "server" / "crl.pem").exists()
    files = [path for path in hosts.rglob("*") if path.is_file()]
    private = [path for path in files if b"PRIVATE KEY" in path.read_bytes()]
    assert len({path.read_bytes() for path in private}) == len(private)
    assert {path.parent.relative_to(hosts).as_posix() for path in private} == {
        *("home/ca", "home/watcher", "server/server"),
        *("host-a/honest", "host-b/attackers"),
    }


@pytest.mark.long
def test_the_commands_for_one_machine_give_a_result(hosts: Path) -> None:
    shutil.copy(hosts / "home" / "experiment.toml", hosts / PLACES[0])

    with follow(hosts, PLACES[0], STEPS[0], int(free_address().rpartition(":")[2])) as process:
        output = complete(process)

    assert "the same model, bit for bit" in output
