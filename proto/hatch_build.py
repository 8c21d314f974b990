"""Generates common/comlad/v1 from the .proto files whenever comlad is built or installed."""

import re
from importlib.resources import files
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from grpc_tools import protoc
from hatchling.builders.hooks.plugin.interface import BuildHookInterface

# The oldest runtime that pyproject.toml allows, and the version of protoc in grpcio-tools 1.80.
OLDEST_PROTOBUF = "6, 31, 1"


class ProtoBuildHook(BuildHookInterface):
    """Runs protoc with the plugins for messages, services and their type stubs."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        with TemporaryDirectory() as scratch:
            generate(Path(self.root, "proto"), Path(scratch))
            copy_changed(Path(scratch), Path(self.root, "common"))


def generate(source: Path, target: Path) -> None:
    """Write the Python code for the .proto files in `source` to `target`."""
    arguments = [
        "protoc",
        f"--proto_path={source}",
        f"--proto_path={files('grpc_tools') / '_proto'}",
        f"--python_out={target}",
        f"--grpc_python_out={target}",
        f"--mypy_out=quiet:{target}",
        f"--mypy_grpc_out=quiet:{target}",
        *sorted(str(path) for path in source.rglob("*.proto")),
    ]
    if status := protoc.main(arguments):
        raise RuntimeError(f"protoc failed with status {status}")

    for module in target.glob("comlad/v1/*_pb2.py"):
        allow_oldest_protobuf(module)


def copy_changed(source: Path, target: Path) -> None:
    """Copy the generated modules that differ from those in `target`.

    All environments of a clone share these modules. Installing one environment must not rewrite a
    module while a process of another environment imports it.
    """
    for module in source.glob("comlad/v1/*"):
        code = module.read_bytes()
        destination = target / module.relative_to(source)
        if not destination.exists() or destination.read_bytes() != code:
            destination.write_bytes(code)


def allow_oldest_protobuf(module: Path) -> None:
    """Lower the protobuf version that a generated module requires when it is imported.

    A wheel must work with every allowed runtime. For example, Flower needs protobuf 6. The output
    of that runtime's protoc differs in nothing but this version; a test compares the outputs.
    """
    required_version = r"(Domain\.PUBLIC,\s+)\d+,\s+\d+,\s+\d+"
    code = re.sub(required_version, rf"\g<1>{OLDEST_PROTOBUF}", module.read_text("utf-8"))
    module.write_text(code, "utf-8")
