"""Every pair of features either runs or is refused. `make same-results` compares their results.

test_recorded_runs.py runs each feature alone.
"""

from pathlib import Path

import numpy as np
import pytest
from support.feature_pairs import pairs
from support.tools.recorded_runs import Result, run, with_features, write_inputs

pytestmark = pytest.mark.long

ROUNDS = 4  # the latest event, the absence of a Byzantine device, is in the third round
# The quorum needs all nine devices, but one never sends a valid reply, so no round makes a step.
CANNOT_TRAIN = ("rejected-replies", "skipped-rounds")


@pytest.mark.parametrize("feature", sorted({second for _, second in pairs()}))
def test_runs_or_is_refused_with_every_earlier_feature(
    feature: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_inputs(tmp_path)
    monkeypatch.chdir(tmp_path)

    for pair in (pair for pair in pairs() if pair[1] == feature):
        result = run(with_features(*pair) | {"rounds": ROUNDS})

        if pair == CANNOT_TRAIN:
            assert result == "failed"
        elif isinstance(result, Result):
            assert np.isfinite(result.model).all(), pair
        else:
            assert result == "refused", pair
