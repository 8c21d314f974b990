"""The examples and the key files of docs/reference/protocol.md."""

import re
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from support.cluster import summary_in
from support.document_text import code_blocks, files_in, read_page
from support.example_copies import EXAMPLES, run_script

from comlad.experiment.files import read_experiment_file
from comlad_deploy.keys.certificates import load_key
from comlad_server.network.connections.welcome import shared_welcome
from comlad_server.setup.prepare import prepare

PAGE = read_page("docs/reference/protocol.md")


@pytest.mark.long
def test_the_smallest_device_takes_part_in_every_round(tmp_path: Path) -> None:
    for name, text in files_in(PAGE).items():
        (tmp_path / name).write_text(text)
    (script,) = code_blocks(PAGE, "sh")

    printed = run_script(script, tmp_path)

    assert code_blocks(PAGE, "text")[0] in printed
    assert summary_in(tmp_path / "out" / "constant")["accepted"] == 5 * 20  # devices and rounds


def test_shows_the_welcome_of_the_experiment_of_the_readme() -> None:
    welcome = shared_welcome(prepare(read_experiment_file(EXAMPLES / "digits/digits.toml")))
    sent = [welcome.problem, welcome.coding, welcome.estimator, *welcome.compressors]

    shown = [line.split(maxsplit=2)[1:] for line in code_blocks(PAGE, "text")[1].splitlines()]

    assert shown == [[component.kind, component.parameters] for component in sent]


def test_describes_the_key_files(keys: Path) -> None:
    labels = dict(re.findall(r"(?m)^\| `(\w+\.pem)` \|.*`(BEGIN [\w ]+)`", PAGE))

    assert labels.keys() == {file.name for file in (keys / "server").glob("*.pem")}
    for name, label in labels.items():
        assert (keys / "server" / name).read_text().startswith(f"-----{label}-----")
    for file in (keys / "ca.key", keys / "device-0" / "key.pem"):
        key = load_key(file)
        assert isinstance(key, ec.EllipticCurvePrivateKey)
        assert isinstance(key.curve, ec.SECP256R1)
