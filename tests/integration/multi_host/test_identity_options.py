"""The options for keys of comlad-server and comlad-device."""

from pathlib import Path

import pytest
from support.cluster import SMALL, write_experiment_file

from comlad_device.cli import main as device_main
from comlad_server.cli import main as server_main

pytestmark = pytest.mark.integration


@pytest.fixture(autouse=True)
def restored_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GRPC_VERBOSITY", "NONE")  # both set it, for the whole process


@pytest.mark.parametrize("listen", ["0.0.0.0:0", "[::]:0", "10.1.2.3:5757"])
def test_a_server_for_other_hosts_needs_keys_or_insecure(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], listen: str
) -> None:
    file = write_experiment_file(tmp_path, SMALL)
    command = ["--experiment", str(file), "--out", str(tmp_path / "out"), "--listen", listen]

    with pytest.raises(SystemExit) as caught:
        server_main(command)

    (line,) = capsys.readouterr().err.splitlines()
    assert caught.value.code == 2
    assert all(fact in line for fact in (listen, "--keys", "--insecure"))
    assert not (tmp_path / "out").exists()


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        (
            ["10.0.0.1:5757", "--device", "0"],
            "--insecure",
        ),
        (["localhost:5757"], "--device"),
        (
            ["localhost:1", "--device", "0", "--connect-timeout", "0"],
            "--connect-timeout",
        ),
        (["localhost:1", "--keys", "KEYS"], "--device"),
        (["localhost:1", "--keys", "KEYS", "--device", "10"], "device 10"),
        (
            ["h:1", "--keys", "KEYS", "--insecure", "--device", "0"],
            "--insecure",
        ),
    ],
)
def test_a_device_refuses_options_that_do_not_identify_it(
    keys: Path,
    capsys: pytest.CaptureFixture[str],
    options: list[str],
    reason: str,
) -> None:
    words = [str(keys) if word == "KEYS" else word for word in options]

    with pytest.raises(SystemExit) as caught:
        device_main(["--server", *words])

    (line,) = capsys.readouterr().err.splitlines()
    assert caught.value.code == 2
    assert reason in line
