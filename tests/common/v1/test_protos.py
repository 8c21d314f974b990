import re

import numpy as np
import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorProto, FileDescriptorSet
from google.protobuf.descriptor_pool import Default, DescriptorPool
from grpc_tools import protoc  # type: ignore[import-untyped]
from support.paths import ROOT

import comlad.v1.dataset_pb2
import comlad.v1.training_pb2
import comlad.v1.watch_pb2  # noqa: F401
from comlad.algorithms.compression import TopK

PROTOS = ROOT / "proto"
NAMES = sorted(path.relative_to(PROTOS).as_posix() for path in PROTOS.rglob("*.proto"))


@pytest.fixture(scope="module")
def compiled(tmp_path_factory: pytest.TempPathFactory) -> DescriptorPool:
    """The .proto files as they are now."""
    target = tmp_path_factory.mktemp("protos") / "set"
    assert protoc.main(["", f"-I{PROTOS}", f"--descriptor_set_out={target}", *NAMES]) == 0
    pool = DescriptorPool()
    for file in FileDescriptorSet.FromString(target.read_bytes()).file:
        pool.AddSerializedFile(file.SerializeToString())
    return pool


def described(pool: DescriptorPool, name: str) -> FileDescriptorProto:
    proto = FileDescriptorProto()
    pool.FindFileByName(name).CopyToProto(proto)
    for message in proto.message_type:
        for part in (message, *message.nested_type):  # such as the entries of a map
            for field in part.field:
                field.ClearField("json_name")  # generated code does without
    return proto


@pytest.mark.parametrize("name", NAMES)
def test_were_generated_from_the_files_as_they_are(name: str, compiled: DescriptorPool) -> None:
    fresh = described(compiled, name)
    installed = described(Default(), name)

    assert installed == fresh, f"{name} has changed since: run `make proto` or pip install -e ."


def test_were_generated_from_all_files() -> None:
    assert NAMES == [
        "comlad/v1/dataset.proto",
        "comlad/v1/training.proto",
        "comlad/v1/watch.proto",
    ]


def test_the_example_of_a_sparse_update_decodes_to_its_vector() -> None:
    text = (PROTOS / "comlad/v1/training.proto").read_text("utf-8")
    example = re.search(r"vector +(.+)\n// +values +(.+)\n// +indices +(.+?) +\(", text)
    assert example is not None
    vector = np.array(example[1].split(), float)

    compressor = TopK(keep=2, dtype="float32")
    payload = compressor.read(
        bytes.fromhex(example[2]), bytes.fromhex(example[3]), len(vector), None
    )

    np.testing.assert_array_equal(payload.indices, np.flatnonzero(vector))
    np.testing.assert_array_equal(payload.values, vector[vector != 0])
