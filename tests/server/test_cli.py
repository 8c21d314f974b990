"""The effect of the options of comlad-server on the server's settings."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from comlad_server.cli import _server_options
from comlad_server.options import ServerOptions, option_parser

CHANGES: dict[str, dict[str, Any]] = {
    "--resume": {"resume": True},
    "--resume-from=saved.npz": {"resume": True, "resume_from": Path("saved.npz")},
    "--overwrite": {"overwrite": True},
    "--checkpoint-every=0": {"checkpoint_every": 0},
    "--keys=keys": {"keys": Path("keys")},
    "--insecure": {"insecure": True},
    "--metrics=host:1": {"metrics": "host:1"},
    "--dashboard=host:1": {"dashboard": "host:1"},
    "--dashboard=host:1 --dashboard-public": {"dashboard": "host:1", "dashboard_public": True},
    "--count-link": {"count_link": True},
    "--table=5": {"table_s": 5},
    "--stay=5": {"stay_s": 5},
    "--hold": {"stay_s": None},
}


def options_of(*words: str) -> ServerOptions:
    parsed = option_parser().parse_args(["--experiment=a.toml", "--listen=localhost:0", *words])
    return _server_options(parsed, "name")


@pytest.mark.parametrize("line", CHANGES)
def test_an_option_changes_only_its_own_settings(line: str) -> None:
    expected = replace(options_of("--out=run"), **CHANGES[line])

    assert options_of("--out=run", *line.split()) == expected


def test_only_a_new_run_gets_a_new_default_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    for name in ("name", "name-2"):
        Path("out", name).mkdir(parents=True)
        Path("out", name, "model.npy").touch()

    assert options_of().out == Path("out/name-3")
    assert options_of("--resume").out == Path("out/name-2")
    assert options_of("--resume-from=saved.npz").out == Path("out/name-2")
    assert options_of("--overwrite").out == Path("out/name")
