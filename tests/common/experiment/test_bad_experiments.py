"""Every error is one line with a code and the key that caused it."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.expected_errors import raises
from support.samples import config_error, small, tables

from comlad.errors import ErrorCode

DIGITS = {"kind": "softmax-regression"}
TOP_K = {"kind": "top-k", "keep": 3}
OWN_DATA = {"kind": "script"}
DECODED = {"coding": {"kind": "draco-repetition", "load": 5}, "compressor": {"kind": "identity"}}

# Changes to a valid experiment, and the code and key of the error.
BAD: dict[str, tuple[dict[str, Any], ErrorCode, str]] = {
    "unknown key": ({"round": 3}, "unknown-name", "round"),
    "unknown table": ({"compresor": {}}, "unknown-name", "compresor"),
    "unknown key of the devices": (
        {"devices": {"count": 5, "byzantin": 1}},
        "unknown-name",
        "devices.byzantin",
    ),
    "unknown value of too_few": (
        {"devices": {"count": 5, "too_few": "ignore"}},
        "wrong-type",
        "devices.too_few",
    ),
    "unknown value of missing": (
        {"devices": {"count": 5, "missing": "honest"}},
        "wrong-type",
        "devices.missing",
    ),
    "quorum that is a fraction": (
        {"devices": {"count": 5, "quorum": 0.5}},
        "wrong-type",
        "devices.quorum",
    ),
    "unknown key of a component": (
        {"coding": {"kind": "cyclic", "lod": 2}},
        "unknown-name",
        "coding.lod",
    ),
    "key of another kind": (
        {"compressor": {"kind": "identity", "keep": 3}},
        "unknown-name",
        "compressor.keep",
    ),
    "key of a component without parameters": (
        {"compressor": {"kind": "terngrad", "keep": 3}},
        "unknown-name",
        "compressor.keep",
    ),
    "gradients of data that the server lacks": (
        {"problem": OWN_DATA, "coding": {}, "evaluation": {"gradients": True}},
        "conflict",
        "evaluation.gradients",
    ),
    "unknown problem": ({"problem": {"kind": "linear-regresion"}}, "unknown-name", "problem.kind"),
    "unknown coding": ({"coding": {"kind": "ciclic"}}, "unknown-name", "coding.kind"),
    "unknown estimator": ({"estimator": {"kind": "plane"}}, "unknown-name", "estimator.kind"),
    "unknown compressor": ({"compressor": {"kind": "zip"}}, "unknown-name", "compressor.kind"),
    "unknown aggregator": (
        {"aggregator": {"kind": "trimed-mean"}},
        "unknown-name",
        "aggregator.kind",
    ),
    "an aggregator that cannot work after a rejected reply": (
        {
            "devices": {"count": 7, "byzantine": 2},
            "aggregator": {"kind": "trimmed-mean", "trim": 3},
        },
        "too-few-replies",
        "aggregator",
    ),
    "a trusted device that does not exist": (
        {"aggregator": {"kind": "monna", "trusted": 5}},
        "invalid-value",
        "aggregator.trusted",
    ),
    "a trusted device whose vector is mixed with others": (
        {"aggregator": {"kind": "monna", "trusted": 0, "before": [{"kind": "bucketing"}]}},
        "conflict",
        "aggregator.trusted",
    ),
    "a trusted Byzantine device": (
        {"devices": {"count": 5, "byzantine": [2]}, "aggregator": {"kind": "monna", "trusted": 2}},
        "invalid-value",
        "aggregator.trusted",
    ),
    "an attack of too many Byzantine devices": (
        {"attack": {"kind": "alie", "f": 4}},
        "invalid-value",
        "attack.f",
    ),
    "an attack on an impossible aggregator": (
        {"attack": {"kind": "opt-alie", "aggregator": {"kind": "bulyan"}}},
        "too-few-replies",
        "attack.aggregator",
    ),
    "a code that corrects too few Byzantine devices": (
        {
            "devices": {"count": 7, "byzantine": 2},
            "coding": {"kind": "draco-cyclic", "load": 3},
            "compressor": {"kind": "identity"},
        },
        "invalid-value",
        "devices.tolerate",
    ),
    "unknown pre-aggregation": (
        {"aggregator": {"before": [{"kind": "nmm"}]}},
        "unknown-name",
        "aggregator.before.kind",
    ),
    "unknown attack": ({"attack": {"kind": "signflip"}}, "renamed", "attack.kind"),
    "unknown step": ({"step": {"kind": "sdg", "learning_rate": 1.0}}, "unknown-name", "step.kind"),
    "no problem": ({"problem": None}, "missing", "problem.kind"),
    "no kind of attack": ({"attack": {}}, "missing", "attack.kind"),
    "no rounds": ({"rounds": None}, "missing", "rounds"),
    "no devices": ({"devices": None}, "missing", "devices.count"),
    "no learning rate": ({"step": None}, "missing", "step.learning_rate"),
    "kind that is a number": ({"coding": {"kind": 3}}, "wrong-type", "coding.kind"),
    "trim that leaves no vector": (
        {"aggregator": {"kind": "trimmed-mean", "trim": 3}},
        "too-few-replies",
        "aggregator",
    ),
    "trim of a half": (
        {"aggregator": {"kind": "trimmed-mean", "trim": 0.5}},
        "invalid-value",
        "aggregator.trim",
    ),
    "load above the devices": (
        {"coding": {"kind": "cyclic", "load": 6}},
        "invalid-value",
        "coding.load",
    ),
    "no load": ({"coding": {"load": 0}}, "invalid-value", "coding.load"),
    "too many Byzantine devices": (
        {"devices": {"count": 4, "byzantine": 2}},
        "invalid-value",
        "devices.byzantine",
    ),
    "too much tolerated": (
        {"devices": {"count": 4, "tolerate": 2}},
        "invalid-value",
        "devices.tolerate",
    ),
    "keep above the dimension": (
        {"compressor": {"kind": "random-sparsification", "keep": 7}},
        "invalid-value",
        "compressor.keep",
    ),
    "keep nothing": (
        {"compressor": {"kind": "random-sparsification", "keep": 0}},
        "invalid-value",
        "compressor.keep",
    ),
    "negative rate": ({"step": {"learning_rate": -0.001}}, "invalid-value", "step.learning_rate"),
    "negative rounds": ({"rounds": -1}, "invalid-value", "rounds"),
    "more rounds than 32 bits count": ({"rounds": 2**32}, "invalid-value", "rounds"),
    "negative seed": ({"seed": -1}, "invalid-value", "seed"),
    "empty name": ({"name": "  "}, "invalid-value", "name"),
    "true for a whole number": ({"rounds": True}, "wrong-type", "rounds"),
    "true for a number": ({"step": {"learning_rate": True}}, "wrong-type", "step.learning_rate"),
    "true for a count or fraction": (
        {"aggregator": {"kind": "trimmed-mean", "trim": True}},
        "wrong-type",
        "aggregator.trim",
    ),
    "a string for a number": ({"seed": "one"}, "wrong-type", "seed"),
    "a number for a name": ({"name": 5}, "wrong-type", "name"),
    "a fraction of a device": ({"devices": {"count": 4.5}}, "wrong-type", "devices.count"),
    "1 for true": ({"devices": {"count": 5, "redraw": 1}}, "wrong-type", "devices.redraw"),
    "a string that is not among the choices": (
        {"problem": DIGITS | {"split": "labels"}},
        "wrong-type",
        "problem.split",
    ),
    "some devices in a round, with a code that is decoded": (
        {
            "devices": {"count": 6, "per_round": 3},
            "coding": {"kind": "draco-repetition", "load": 3},
            "compressor": {"kind": "identity"},
        },
        "conflict",
        "devices.per_round",
    ),
    "some devices in a round, with differences between two rounds": (
        {
            "devices": {"count": 6, "per_round": 3},
            "estimator": {"kind": "byz-vr-marina", "probability": 0.5},
        },
        "conflict",
        "devices.per_round",
    ),
    "a string for a table": ({"coding": "cyclic"}, "wrong-type", "coding"),
    "a list for a table": ({"devices": [{"count": 5}]}, "wrong-type", "devices"),
    "a quantizer as first stage": (
        {"compressor": [{"kind": "terngrad"}, {"kind": "top-k", "keep": 3}]},
        "conflict",
        "compressor.kind",
    ),
    "two sparsifiers": (
        {"compressor": [{"kind": "top-k", "keep": 5}, {"kind": "top-k", "keep": 3}]},
        "conflict",
        "compressor.kind",
    ),
    "three compressors": (
        {"compressor": [{"kind": "terngrad"}] * 3},
        "invalid-value",
        "compressor",
    ),
    "no compressor": ({"compressor": []}, "invalid-value", "compressor"),
    "an unknown stage of a chain": (
        {"compressor": [{"kind": "top-k", "keep": 3}, {"kind": "zip"}]},
        "unknown-name",
        "compressor.kind",
    ),
    "a stage of a chain that is not a table": (
        {"compressor": [{"kind": "top-k", "keep": 3}, "terngrad"]},
        "wrong-type",
        "compressor",
    ),
    "a chain that keeps too many coordinates": (
        {"compressor": [{"kind": "top-k", "keep": 7}, {"kind": "terngrad"}]},
        "invalid-value",
        "compressor.keep",
    ),
    "a reversed range": (
        {"compressor": {"kind": "stochastic-quantization", "range": [1, -1]}},
        "invalid-value",
        "compressor.range",
    ),
    "a batch of no samples": (
        {"sampling": {"batch_size": 0}},
        "invalid-value",
        "sampling.batch_size",
    ),
    "a batch above 32 bits": (
        {"sampling": {"batch_size": 2**31}},
        "invalid-value",
        "sampling.batch_size",
    ),
    "a batch that is a fraction": (
        {"sampling": {"batch_size": 0.5}},
        "wrong-type",
        "sampling.batch_size",
    ),
    "unknown key of the sampling": ({"sampling": {"bach": 2}}, "unknown-name", "sampling.bach"),
    "a batch of a problem without samples": (
        {"sampling": {"batch_size": 2}, "problem": {"kind": "quadratic", "dimension": 6}},
        "conflict",
        "sampling.batch_size",
    ),
    "no local step": ({"local": {"steps": 0}}, "invalid-value", "local.steps"),
    "a negative local learning rate": (
        {"local": {"learning_rate": -1}},
        "invalid-value",
        "local.learning_rate",
    ),
    "local steps with the learning rate of Adam": (
        {"local": {"steps": 2}, "step": {"kind": "adam", "learning_rate": 0.001}},
        "missing",
        "local.learning_rate",
    ),
    "local steps with an estimator that compares gradients": (
        {"local": {"steps": 2}, "estimator": {"kind": "byz-vr-dm21"}, "compressor": TOP_K},
        "conflict",
        "estimator.kind",
    ),
    "local steps with full rounds": (
        {"local": {"steps": 2}, "estimator": {"kind": "byz-vr-marina"}},
        "conflict",
        "estimator.kind",
    ),
    "an estimator with state and a decodable code": (
        DECODED | {"estimator": {"kind": "ef21-sgdm"}},
        "conflict",
        "estimator.kind",
    ),
    "a biased compressor without error feedback": (
        {"estimator": {"kind": "plain"}, "compressor": TOP_K},
        "conflict",
        "compressor.kind",
    ),
    "a chain that is biased without error feedback": (
        {"estimator": {"kind": "plain"}, "compressor": [TOP_K, {"kind": "terngrad"}]},
        "conflict",
        "compressor.kind",
    ),
    "unscaled coordinates without error feedback": (
        {
            "estimator": {"kind": "plain"},
            "compressor": {"kind": "random-sparsification", "keep": 3, "scaled": False},
        },
        "conflict",
        "compressor.kind",
    ),
    "few scaled coordinates under error feedback": (
        {"estimator": {"kind": "ef21"}, "compressor": {"kind": "random-sparsification", "keep": 2}},
        "conflict",
        "compressor.kind",
    ),
    "per-device masks with rosdhb": (
        {
            "estimator": {"kind": "rosdhb"},
            "compressor": {"kind": "random-sparsification", "keep": 3},
        },
        "conflict",
        "compressor.kind",
    ),
    "a biased compressor with rosdhb": (
        {"estimator": {"kind": "rosdhb"}, "compressor": TOP_K},
        "conflict",
        "compressor.kind",
    ),
    "a biased compressor with a momentum": (
        {"estimator": {"kind": "momentum"}, "compressor": TOP_K},
        "conflict",
        "compressor.kind",
    ),
    "half of the scaled coordinates under error feedback": (
        {"estimator": {"kind": "ef14"}, "compressor": {"kind": "random-sparsification", "keep": 3}},
        "conflict",
        "compressor.kind",
    ),
    "few levels under error feedback": (
        {"estimator": {"kind": "byz-dm21"}, "compressor": {"kind": "qsgd", "levels": 1}},
        "conflict",
        "compressor.kind",
    ),
    "clipping under error feedback": (
        {
            "estimator": {"kind": "ef21"},
            "compressor": {"kind": "stochastic-quantization", "range": [-1, 1]},
        },
        "conflict",
        "compressor.kind",
    ),
    **{
        f"a biased compressor with {kind}": (
            {"estimator": {"kind": kind}, "compressor": TOP_K},
            "conflict",
            "compressor.kind",
        )
        for kind in ("byz-vr-marina", "byz-dasha-page", "diana")
    },
    "a compressor without an error bound": (
        {
            "estimator": {"kind": "diana"},
            "compressor": {"kind": "stochastic-quantization", "range": [-1, 1]},
        },
        "conflict",
        "compressor.kind",
    ),
    "an eta above 1": (
        {"estimator": {"kind": "ef21-sgdm", "eta": 1.5}, "compressor": TOP_K},
        "invalid-value",
        "estimator.eta",
    ),
    "an unknown start": (
        {"estimator": {"kind": "ef21", "start": "hot"}, "compressor": TOP_K},
        "wrong-type",
        "estimator.start",
    ),
    "full rounds with probability 0": (
        {"estimator": {"kind": "byz-vr-marina", "probability": 0}},
        "invalid-value",
        "estimator.probability",
    ),
    "unknown tasks": (
        {"coding": {"kind": "cyclic", "tasks": "mixed"}},
        "wrong-type",
        "coding.tasks",
    ),
    "a string as pre-aggregation": (
        {"aggregator": {"before": ["nnm"]}},
        "wrong-type",
        "aggregator.before",
    ),
    "a command that is not a list": (
        {"attack": {"command": "./attacker"}},
        "wrong-type",
        "attack.command",
    ),
    "a command with a parameter": (
        {"attack": {"command": ["./attacker"], "factor": 2}},
        "unknown-name",
        "attack.factor",
    ),
    "an empty command": ({"attack": {"command": []}}, "invalid-value", "attack.command"),
    "data in a file that is missing": (
        {"problem": {"kind": "linear-regression", "arrays": "no/such.npz"}},
        "unreadable",
        "problem.arrays",
    ),
    "more devices than samples": (
        {"problem": DIGITS, "devices": {"count": 1500, "byzantine": 1}},
        "conflict",
        "problem.data",
    ),
}


@pytest.mark.parametrize(("changes", "code", "key"), BAD.values(), ids=BAD)
def test_has_a_code_and_a_key(changes: dict[str, Any], code: ErrorCode, key: str) -> None:
    with raises(code, key) as caught:
        small(**changes)

    assert "\n" not in str(caught.value)


def test_names_a_data_file_that_does_not_fit_the_devices(tmp_path: Path) -> None:
    path = tmp_path / "data.npz"
    np.savez(path, features=np.ones((4, 2)), targets=np.ones(4))

    message = config_error(tables(problem={"kind": "linear-regression", "arrays": str(path)}))

    assert str(path) in message
    assert "features" in message
