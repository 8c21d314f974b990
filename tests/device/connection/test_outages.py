"""The device reconnects only if a transfer remains stalled after an outage."""

import asyncio

import pytest

from comlad_device.connection.outages import TcpLink, wait_until_stuck


class EndOfScenarioError(Exception):
    pass


class ScriptedLink(TcpLink):
    """A link with one character for each check.

    "." is progress or an idle connection, "s" is a stall with a reachable peer, "x" is an outage,
    and "f" is progress behind a firewall that refuses new connections.
    """

    def __init__(self, scenario: str) -> None:
        self.scenario = scenario
        self.checks = 0
        self.tests = 0

    async def stalls(self) -> bool:
        state = self._state()
        self.checks += 1
        return state in "sx"

    async def is_reachable(self) -> bool:
        self.tests += 1
        return self._state() in ".s"

    def _state(self) -> str:
        if self.checks == len(self.scenario):
            raise EndOfScenarioError
        return self.scenario[self.checks]


@pytest.mark.parametrize(
    "scenario",
    [
        pytest.param("..xxxxxxs", id="the sender backs off"),
        pytest.param("..xxxxxx.s", id="queued packets arrive first"),
        pytest.param("sssssssxxxxxxs", id="the server was busy before"),
        pytest.param("xxxxxx......xxxxxxs", id="the second outage"),
    ],
)
def test_reconnects_at_the_first_stall_after_an_outage(scenario: str) -> None:
    link = ScriptedLink(scenario + "ssss")

    asyncio.run(wait_until_stuck(link))

    assert link.checks == len(scenario)


@pytest.mark.parametrize(
    "scenario",
    [
        pytest.param("..xxxxxx......", id="the transfer continues"),
        pytest.param("ssssssssssssss", id="the server is busy"),
        pytest.param("sssxssssssssss", id="one test connection is lost"),
        pytest.param("xxxxxxxxxxxxxx", id="the outage continues"),
        pytest.param("xxxxxx....ssss", id="the server is busy later"),
    ],
)
def test_keeps_the_connection(scenario: str) -> None:
    with pytest.raises(EndOfScenarioError):
        asyncio.run(wait_until_stuck(ScriptedLink(scenario)))


@pytest.mark.parametrize(("scenario", "tests"), [("." * 20, 0), ("xxxxx" + "f" * 20, 3)])
def test_opens_no_test_connections_during_progress(scenario: str, tests: int) -> None:
    link = ScriptedLink(scenario)

    with pytest.raises(EndOfScenarioError):
        asyncio.run(wait_until_stuck(link))

    assert link.tests == tests
