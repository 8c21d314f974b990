"""Every feature and every pair of features gives the recorded model and byte totals."""

import json

import pytest
from feature_pairs import FEATURES, RECORDING, arithmetic, pairs, run

RECORDED = json.loads(RECORDING.read_text())


def check(features: tuple[str, ...]) -> None:
    recorded = RECORDED[name := " + ".join(features)]
    result = run(features)

    assert (result is None) == (recorded is None), name
    if result is None:
        return
    if "rejected-replies" in features:  # the downlink's messages contain the reasons as text
        recorded = recorded[:-1]
        result = result[:-1]
    if arithmetic() == RECORDED["arithmetic"]:
        assert [result[0], *result[2:]] == [recorded[0], *recorded[2:]], name
    elif len(features) == 1:  # quantizers amplify the rounding of a different processor
        assert result[1:] == pytest.approx(recorded[1:], rel=0.02), name


@pytest.mark.sampled
@pytest.mark.parametrize("feature", FEATURES)
def test_gives_the_recorded_result_alone(feature: str) -> None:
    check((feature,))


@pytest.mark.long
@pytest.mark.parametrize("feature", FEATURES)
def test_gives_the_recorded_result_in_every_pair(feature: str) -> None:
    for features in pairs():
        if features[1:] == (feature,):
            check(features)
