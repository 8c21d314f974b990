"""The version and the role in Join."""

import pytest

from comlad import __version__
from comlad.v1 import training_pb2 as pb
from comlad.wire.control import encode_join
from comlad.wire.program_claim import ProgramClaim, parse_program_claim


@pytest.mark.parametrize(
    "claim",
    [ProgramClaim(), ProgramClaim("1.2rc1+cpu", "honest"), ProgramClaim(__version__, "byzantine")],
)
def test_a_claim_survives_the_round_trip(claim: ProgramClaim) -> None:
    request = pb.TrainRequest.FromString(encode_join([0], claim=claim))

    assert parse_program_claim(request.join) == claim


def test_the_role_does_not_change_the_byte_count() -> None:
    honest = encode_join([0], claim=ProgramClaim("0.3.0", "honest"))
    byzantine = encode_join([0], claim=ProgramClaim("0.3.0", "byzantine"))

    assert len(honest) == len(byzantine)


@pytest.mark.parametrize(
    ("version", "expected"),
    [
        ("", "unknown"),
        ("1\n\x1b[2J <b>\u202e", "invalid"),
        ("0.3.0-EXPEL-DEVICE-4", "invalid"),
        ("9" * 32, "9" * 32),
        ("9" * 33, "invalid"),
    ],
    ids=["empty", "escapes", "words", "longest", "too long"],
)
def test_a_malformed_claim_is_replaced(version: str, expected: str) -> None:
    role_77 = b"\x28\x4d"
    join = pb.Join.FromString(pb.Join(comlad_version=version).SerializeToString() + role_77)

    assert parse_program_claim(join) == ProgramClaim(expected, "unknown")


@pytest.mark.parametrize(("size", "is_kept"), [(16_384, True), (16_385, False)])
def test_an_attack_is_kept_up_to_its_limit_in_bytes(size: int, is_kept: bool) -> None:
    attack = "é" * 8192 + "a" * (size - 16_384)  # "é" has two bytes
    request = pb.TrainRequest.FromString(encode_join([0], claim=ProgramClaim(attack=attack)))

    assert parse_program_claim(request.join).attack == (attack if is_kept else "")
