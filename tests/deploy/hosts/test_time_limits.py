"""The limits on slow transfers and stalled logins, on a simulated clock."""

import asyncio
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from support.simulated_clock import simulate

from comlad_deploy.hosts.connection import HostError
from comlad_deploy.hosts.host import SharedResources
from comlad_deploy.hosts.setup import HostSetup

CHUNK_BYTES = 2**17


@pytest.mark.parametrize(
    ("chunk_seconds", "is_too_slow"),
    [
        ([59] * 8, False),  # one chunk in 60 s is the minimum of 17 kbit/s
        ([61] * 8, True),
        ([1] * 4 + [290] + [1] * 3, False),  # four fast chunks have saved 236 s for unpacking
        ([1] * 4 + [200] * 4, True),  # each pause is allowed, but their sum is not
    ],
)
def test_early_acknowledgements_do_not_lower_the_minimum_rate(
    tmp_path: Path, chunk_seconds: list[int], is_too_slow: bool
) -> None:
    archive = tmp_path / "bundle.zip"
    archive.write_bytes(bytes(len(chunk_seconds) * CHUNK_BYTES))
    pauses = iter(chunk_seconds)

    async def drain(timeout_s: float) -> None:
        await asyncio.sleep(next(pauses, 0))

    connection = Mock(drain=drain, receive=AsyncMock())  # it acknowledges everything at once
    packer = Mock(archive=AsyncMock(return_value=archive))
    setup = HostSetup(Mock(), packer, Mock(), marker="M")

    refusal = pytest.raises(HostError, match="less than 17 kbit/s")
    with refusal if is_too_slow else nullcontext():
        simulate(setup._send(connection, [Mock()], contents=""))


@pytest.mark.parametrize(("login_s", "ninth_at"), [(1, 1), (60, 5)])
def test_a_login_gives_up_its_turn_when_it_ends_or_stalls(login_s: int, ninth_at: int) -> None:
    shared = SharedResources(openssh=Mock(), server_port=Mock(), reports=Mock())
    began_at = []

    async def log_in() -> None:
        async with shared.login_turn():
            began_at.append(asyncio.get_running_loop().time())
            await asyncio.sleep(login_s)

    async def log_in_everywhere() -> None:
        await asyncio.gather(*(log_in() for _ in range(17)))

    simulate(log_in_everywhere())

    # Eight logins run at a time, and each frees its turn exactly once.
    assert began_at == [0] * 8 + [ninth_at] * 8 + [2 * ninth_at]
