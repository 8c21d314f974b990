"""The warning about the cost of the final model."""

import pytest
from support.notices import codes
from support.run_events import experiment_of

from comlad.errors import Notice
from comlad_server.advice import RunAdvisor
from comlad_server.events.measurements import FinalModelOffered
from comlad_server.records.notices import RunNotices


# The download must reach both 10 MB and the size of ten rounds.
@pytest.mark.parametrize(
    ("model_bytes", "round_bytes", "expected"),
    [(10**7, 10**6, ["large-final-model"]), (10**7, 10**6 + 1, []), (10**7 - 1, 1, [])],
)
def test_mentions_only_an_expensive_download(
    model_bytes: int, round_bytes: int, expected: list[str]
) -> None:
    logged: list[Notice] = []
    advisor = RunAdvisor(experiment_of(3), RunNotices(logged.append))

    advisor.observe(FinalModelOffered(model_bytes=model_bytes, round_bytes=round_bytes))

    assert codes(logged) == expected
