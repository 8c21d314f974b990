"""The Python code and the JavaScript example reproduce proto/test_vectors.json.

The expected values were computed from docs/reference/protocol.md, without comlad or numpy. Never
change them to make a test pass: different bytes require a new protocol version.

Every sum over an input is exact, so the results do not depend on the CPU.
"""

import json
import shutil
import subprocess
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
from support.example_copies import EXAMPLES
from support.paths import ROOT
from support.reply_samples import sample_welcome
from support.samples import small

from comlad.algorithms.compression import (
    COMPRESSORS,
    Compressor,
    Draws,
    _random_sparsification,
    chain_compressors,
    decode_indices,
    encode_indices,
    mask_for,
)
from comlad.algorithms.estimators import fingerprint
from comlad.rng import keyed_generator, keyed_numbers
from comlad.rounds.arithmetic import array_digest
from comlad.rounds.buffers import EncodedBuffers, buffers_id, decode_buffers, encode_buffers
from comlad.rounds.data_digests import data_digests
from comlad.rounds.stages.downlink import SentModel, model_checksum
from comlad.v1 import training_pb2 as pb
from comlad.wire.control import PROTOCOL
from comlad_device.connection.round_decoder import ModelCopy

Case = dict[str, Any]

FILE = ROOT / "proto" / "test_vectors.json"
VECTORS = json.loads(FILE.read_text("utf-8"))


def for_each(section: str) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("case", VECTORS[section], ids=lambda case: case["name"])


def compressor_of(case: Case) -> Compressor:
    return chain_compressors([COMPRESSORS.read(table) for table in case["compressors"]])


def bytes_in(case: Case, key: str) -> bytes:
    return bytes.fromhex(case.get(key, ""))


def test_describes_the_current_protocol() -> None:
    assert VECTORS["protocol"] == PROTOCOL


def test_covers_every_compressor() -> None:
    kinds = {case["compressors"][0]["kind"] for case in VECTORS["compressors"]}

    assert kinds == set(COMPRESSORS.builtin)


@for_each("compressors")
def test_encodes_an_update(case: Case, monkeypatch: pytest.MonkeyPatch) -> None:
    generator = Mock()
    generator.random.return_value = np.array(case.get("uniforms", []))
    if "drawn_coordinates" in case:
        drawn = np.array(case["drawn_coordinates"])
        monkeypatch.setattr(_random_sparsification, "_short_subsets", lambda *_: [drawn])
    mask_key = bytes_in(case, "mask_key")
    draws = Draws(lambda: generator, mask_key=mask_key, round=case.get("round", 0))

    payload = compressor_of(case).compress(np.array(case["input"], np.float64), draws)

    assert payload.value_bytes.hex() == case["values"]
    assert payload.index_bytes.hex() == case["indices"]


@for_each("compressors")
def test_decodes_an_update(case: Case) -> None:
    compressor = compressor_of(case)
    length = len(case["input"])
    mask = mask_for(compressor, length, bytes_in(case, "mask_key"))
    decoded = np.empty(length)

    payload = compressor.read(bytes_in(case, "values"), bytes_in(case, "indices"), length, mask)
    payload.write_to(decoded)

    assert decoded.tolist() == case["decoded"]


@for_each("rice_codes")
def test_encodes_and_decodes_indices(case: Case) -> None:
    coordinates = case["coordinates"]
    code = bytes_in(case, "indices")

    assert encode_indices(np.array(coordinates), case["length"]) == code
    assert decode_indices(code, len(coordinates), case["length"]).tolist() == coordinates


@for_each("masks")
def test_derives_a_mask(case: Case) -> None:
    compressor = COMPRESSORS.read(case["compressor"])

    mask = mask_for(compressor, case["length"], bytes_in(case, "mask_key"))

    assert mask is not None
    assert mask.tolist() == case["coordinates"]


@for_each("model_updates")
def test_applies_a_model_update(case: Case) -> None:
    model = np.array(case["model"], case["dtype"])
    welcome = sample_welcome(
        device_count=5,
        dimension=len(model),
        downlink_bits=case["downlink_bits"],
        compressor=COMPRESSORS.read(case.get("compressor", {"kind": "identity"})),
        round_robin_key=bytes_in(case, "round_robin_key"),
    )
    objective = small(f"problem.dimension={len(model)}").objective
    copy = ModelCopy(welcome, objective, script_weights=model)
    fields = case["update"]
    update = pb.ModelUpdate(
        count=fields["count"],
        values=bytes_in(fields, "values"),
        indices=bytes_in(fields, "indices"),
        mask_key=bytes_in(fields, "mask_key"),
        mask_round=fields.get("mask_round"),
    )

    result = copy.updated(pb.ModelUpdates(base_id=copy.id, updates=[update], crc32=case["crc32"]))

    assert result.tolist() == case["result"]


@for_each("buffer_changes")
def test_encodes_and_applies_a_change_of_the_buffers(case: Case) -> None:
    base = np.array(case["base"], case["dtype"])
    result = np.array(case["result"], case["dtype"])
    fields = EncodedBuffers(bytes_in(case, "buffers"), bytes_in(case, "buffer_indices"))

    assert encode_buffers(result, changed=result != base) == fields
    assert decode_buffers(fields, base).tobytes() == result.tobytes()
    assert buffers_id(result) == int(case["buffers_id"])


@for_each("checksums")
def test_computes_the_checksums_of_a_vector(case: Case) -> None:
    vector = np.array(case["input"], case["dtype"])

    assert vector.tobytes().hex() == case["bytes"]
    assert model_checksum(vector) == case["crc32"]
    assert fingerprint({"estimate": vector}, ["estimate"]) == case["crc32"]
    assert array_digest(vector).hex() == case["sha256"]
    assert SentModel.initial(vector).id == int(case["model_id"])


@for_each("data_digests")
def test_computes_a_data_digest(case: Case) -> None:
    objective = Mock()
    objective.data_digest.return_value = case["data_digest"]

    assert data_digests(objective, [0]) == {0: int(case["digest"])}


@for_each("philox")
def test_generates_the_numbers_for_masks_and_initial_models(case: Case) -> None:
    key = bytes_in(case, "key")
    expected = [int(number) for number in case["numbers"]]

    assert keyed_numbers(key, len(expected)).tolist() == expected
    assert keyed_generator(key).bit_generator.random_raw(len(expected)).tolist() == expected


@pytest.mark.long  # the quick tests do not require Node.js
@pytest.mark.skipif(not shutil.which("node"), reason="Node.js is not installed")
def test_the_javascript_example_reproduces_the_vectors() -> None:
    subprocess.run(["node", "--test", EXAMPLES / "attacker" / "compression.test.js"], check=True)
