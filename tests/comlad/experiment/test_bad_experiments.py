"""Every error is one line with the key, the value found and what is allowed."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from samples import config_error, tables

DIGITS = {"kind": "softmax-regression"}
TOP_K = {"kind": "top-k", "keep": 3}
OWN_DATA = {"kind": "softmax-regression", "data": "devices", "shape": [9], "classes": 3}
DECODED = {"coding": {"kind": "draco-repetition", "load": 5}, "compressor": {"kind": "identity"}}

# Changes of a valid experiment, the start of the message, and another part of it.
BAD: dict[str, tuple[dict[str, Any], str, str]] = {
    "unknown key": ({"round": 3}, "unknown key 'round': did you mean 'rounds'? one of ", "seed"),
    "unknown table": ({"compresor": {}}, "unknown key 'compresor': did you mean 'compressor'?", ""),
    "unknown key of the devices": (
        {"devices": {"count": 5, "byzantin": 1}},
        "[devices] unknown key 'byzantin': did you mean 'byzantine'?",
        "deadline_s",
    ),
    "unknown value of too_few": (
        {"devices": {"count": 5, "too_few": "wait"}},
        "[devices] too_few = 'wait'",
        "'repeat', 'stop', 'skip'",
    ),
    "unknown value of missing": (
        {"devices": {"count": 5, "missing": "honest"}},
        "[devices] missing = 'honest'",
        "'late', 'fault'",
    ),
    "quorum that is a fraction": (
        {"devices": {"count": 5, "quorum": 0.5}},
        "[devices] quorum = 0.5",
        "a whole number",
    ),
    "unknown key of a part": (
        {"coding": {"kind": "cyclic", "lod": 2}},
        "[coding] (kind 'cyclic') unknown key 'lod': did you mean 'load'?",
        "one of kind, load",
    ),
    "key of another part": (
        {"compressor": {"kind": "identity", "keep": 3}},
        "[compressor] (kind 'identity') unknown key 'keep': ",
        "one of kind, values",
    ),
    "key of a part without parameters": (
        {"compressor": {"kind": "terngrad", "keep": 3}},
        "[compressor] (kind 'terngrad') unknown key 'keep': one of kind",
        "",
    ),
    "redundancy where devices have their own data": (
        {"problem": OWN_DATA, "coding": {"load": 2}},
        "[coding] = {'kind': 'cyclic', 'load': 2, 'tasks': 'redrawn'}: must be left out with ",
        "a device has only its own data",
    ),
    "gradients of data that the server lacks": (
        {"problem": OWN_DATA, "coding": {}, "evaluation": {"gradients": True}},
        '[evaluation] gradients = True: must be false with [problem] data = "devices"',
        "",
    ),
    "a probability that needs the number of samples": (
        {
            "problem": OWN_DATA,
            "coding": {},
            "sampling": {"batch_size": 2},
            "estimator": {"kind": "byz-vr-marina"},
            "compressor": {"kind": "identity"},
        },
        "[estimator] probability is missing: has a default only if the server knows how many ",
        "",
    ),
    "unknown problem": (
        {"problem": {"kind": "linear-regresion"}},
        "[problem] unknown problem 'linear-regresion': did you mean 'linear-regression'?",
        "",
    ),
    "unknown coding": (
        {"coding": {"kind": "ciclic"}},
        "[coding] unknown coding 'ciclic': did you mean 'cyclic'?",
        "",
    ),
    "unknown estimator": (
        {"estimator": {"kind": "plane"}},
        "[estimator] unknown estimator 'plane': did you mean 'plain'?",
        "",
    ),
    "unknown compressor": (
        {"compressor": {"kind": "zip"}},
        "[compressor] unknown compressor 'zip': ",
        "one of chunk-quantization, identity, natural, qsgd, random-sparsification",
    ),
    "unknown aggregator": (
        {"aggregator": {"kind": "trimed-mean"}},
        "[aggregator] unknown aggregator 'trimed-mean': did you mean 'trimmed-mean'?",
        "",
    ),
    "a rule that cannot work after a rejected reply": (
        {
            "devices": {"count": 7, "byzantine": 2},
            "aggregator": {"kind": "trimmed-mean", "trim": 3},
        },
        "[aggregator] in a round with 1 of 7 replies rejected: trim = 3: drops 3 at each end",
        "",
    ),
    "a trusted device that does not exist": (
        {"aggregator": {"kind": "monna", "trusted": 5}},
        "[aggregator] trusted = 5: must be one of 0 to 4",
        "",
    ),
    "a trusted device whose vector is mixed with others": (
        {"aggregator": {"kind": "monna", "trusted": 0, "before": [{"kind": "bucketing"}]}},
        "[aggregator] trusted = 0: no pre-aggregation may merge",
        "",
    ),
    "a trusted Byzantine device": (
        {
            "devices": {"count": 5, "byzantine": [2]},
            "aggregator": {"kind": "monna", "trusted": 2},
        },
        "[aggregator] trusted = 2: must not be a Byzantine device",
        "",
    ),
    "an attack of too many Byzantine devices": (
        {"attack": {"kind": "alie", "f": 4}},
        "[attack] f = 4: must be at most half of 5 devices",
        "",
    ),
    "an attack on an impossible rule": (
        {"attack": {"kind": "opt-alie", "aggregator": {"kind": "bulyan"}}},
        "[attack] aggregator f = 1: ",
        "",
    ),
    "a code that corrects too few Byzantine devices": (
        {
            "devices": {"count": 7, "byzantine": 2},
            "coding": {"kind": "draco-cyclic", "load": 3},
            "compressor": {"kind": "identity"},
        },
        "[devices] tolerate = 2: must be at most 1, as many as [coding] corrects",
        "",
    ),
    "unknown pre-aggregation": (
        {"aggregator": {"before": [{"kind": "nmm"}]}},
        "[aggregator] before unknown preaggregator 'nmm': did you mean 'nnm'?",
        "",
    ),
    "unknown attack": (
        {"attack": {"kind": "signflip"}},
        "[attack] unknown attack 'signflip': did you mean 'sign-flip'?",
        "",
    ),
    "unknown step": (
        {"step": {"kind": "sdg", "learning_rate": 1.0}},
        "[step] unknown step 'sdg': did you mean 'sgd'?",
        "",
    ),
    "no problem": ({"problem": None}, "[problem] kind is missing: one of ", "linear-regression"),
    "no kind of attack": ({"attack": {}}, "[attack] kind is missing: one of ", "sign-flip"),
    "no rounds": ({"rounds": None}, "rounds is missing: give a whole number", ""),
    "no devices": ({"devices": None}, "[devices] count is missing: give a whole number", ""),
    "no learning rate": (
        {"step": None},
        "[step] (kind 'sgd') learning_rate is missing: give a number",
        "",
    ),
    "kind that is a number": ({"coding": {"kind": 3}}, "[coding] kind = 3: must be one of ", ""),
    "trim that leaves no vector": (
        {"aggregator": {"kind": "trimmed-mean", "trim": 3}},
        "[aggregator] trim = 3: drops 3 at each end and leaves none of 5 vectors; must be less",
        "",
    ),
    "trim of a half": (
        {"aggregator": {"kind": "trimmed-mean", "trim": 0.5}},
        "[aggregator] (kind 'trimmed-mean') trim = 0.5: must be less than 0.5: a fraction",
        "",
    ),
    "load above the devices": (
        {"coding": {"kind": "cyclic", "load": 6}},
        "[coding] load = 6: must be at most 5, the number of devices and of subsets",
        "",
    ),
    "no load": ({"coding": {"load": 0}}, "[coding] (kind 'cyclic') load = 0: must be at least", ""),
    "too many Byzantine devices": (
        {"devices": {"count": 4, "byzantine": 2}},
        "[devices] byzantine = 2: must be at least 0 and less than half of 4 devices",
        "",
    ),
    "too much tolerated": (
        {"devices": {"count": 4, "tolerate": 2}},
        "[devices] tolerate = 2: must be at least 0 and less than half of 4 devices",
        "",
    ),
    "keep above the dimension": (
        {"compressor": {"kind": "random-sparsification", "keep": 7}},
        "[compressor] keep = 7: must be at most 6, the length of the vector",
        "",
    ),
    "keep nothing": (
        {"compressor": {"kind": "random-sparsification", "keep": 0}},
        "[compressor] (kind 'random-sparsification') keep = 0: must be at least 1 coordinate",
        "",
    ),
    "negative rate": (
        {"step": {"learning_rate": -1e-3}},
        "[step] (kind 'sgd') learning_rate = -0.001: must be a positive number",
        "",
    ),
    "zero rounds": ({"rounds": 0}, "rounds = 0: must be at least 1", ""),
    "more rounds than 32 bits count": ({"rounds": 2**32}, "rounds = 4294967296: must be ", ""),
    "negative seed": ({"seed": -1}, "seed = -1: must be from 0 to 2^63 − 1", ""),
    "empty name": ({"name": "  "}, "name = '  ': must not be empty", ""),
    "true for a whole number": ({"rounds": True}, "rounds = True: must be a whole number", ""),
    "true for a number": (
        {"step": {"learning_rate": True}},
        "[step] (kind 'sgd') learning_rate = True: must be a number",
        "",
    ),
    "true for a count or fraction": (
        {"aggregator": {"kind": "trimmed-mean", "trim": True}},
        "[aggregator] (kind 'trimmed-mean') trim = True: must be a whole number or a number",
        "",
    ),
    "a string for a number": ({"seed": "one"}, "seed = 'one': must be a whole number", ""),
    "a number for a name": ({"name": 5}, "name = 5: must be a string", ""),
    "a fraction of a device": (
        {"devices": {"count": 4.5}},
        "[devices] count = 4.5: must be a whole number",
        "",
    ),
    "1 for true": (
        {"devices": {"count": 5, "redraw": 1}},
        "[devices] redraw = 1: must be true or false",
        "",
    ),
    "a string that is not among the choices": (
        {"problem": DIGITS | {"split": "labels"}},
        "[problem] (kind 'softmax-regression') split = 'labels': must be one of 'label', ",
        "'dirichlet', 'iid'",
    ),
    "some devices in a round, with a code that is decoded": (
        {
            "devices": {"count": 6, "per_round": 3},
            "coding": {"kind": "draco-repetition", "load": 3},
        },
        "[devices] per_round = 3: must be left out: [coding] is decoded, which needs all devices",
        " in every round",
    ),
    "some devices in a round, with differences between two rounds": (
        {
            "devices": {"count": 6, "per_round": 3},
            "estimator": {"kind": "byz-vr-marina", "probability": 0.5},
        },
        "[devices] per_round = 3: must be left out: [estimator] byz-vr-marina needs all devices",
        "",
    ),
    "a string for a table": (
        {"coding": "cyclic"},
        "coding = 'cyclic': must be a table, [coding]",
        "",
    ),
    "a list for a table": ({"devices": [{"count": 5}]}, "devices = [{'count': 5}]: must be a", ""),
    "a quantiser as first stage": (
        {"compressor": [{"kind": "terngrad"}, {"kind": "top-k", "keep": 3}]},
        "[[compressor]] stage 1 kind = 'terngrad': must be a sparsifier, such as ",
        "random-sparsification or top-k",
    ),
    "two sparsifiers": (
        {"compressor": [{"kind": "top-k", "keep": 5}, {"kind": "top-k", "keep": 3}]},
        "[[compressor]] stage 2 kind = 'top-k': must compress ",
        "what stage 1 keeps, as qsgd does; not a second sparsifier",
    ),
    "three compressors": (
        {"compressor": [{"kind": "terngrad"}] * 3},
        "[[compressor]] = ['terngrad', 'terngrad', 'terngrad']: must be one compressor, or two: ",
        "",
    ),
    "no compressor": ({"compressor": []}, "[[compressor]] = []: must be one compressor, or ", ""),
    "an unknown stage of a chain": (
        {"compressor": [{"kind": "top-k", "keep": 3}, {"kind": "zip"}]},
        "[[compressor]] stage 2 unknown compressor 'zip': ",
        "",
    ),
    "a stage of a chain that is no table": (
        {"compressor": [{"kind": "top-k", "keep": 3}, "terngrad"]},
        "[[compressor]] stage 2 = 'terngrad': must be a table",
        "",
    ),
    "a chain that keeps too many coordinates": (
        {"compressor": [{"kind": "top-k", "keep": 7}, {"kind": "terngrad"}]},
        "[compressor] stage 1 keep = 7: must be at most 6, the length of the vector",
        "",
    ),
    "a reversed range": (
        {"compressor": {"kind": "stochastic-quantization", "range": [1, -1]}},
        "[compressor] (kind 'stochastic-quantization') range = (1.0, -1.0): must be \"data\" or",
        "",
    ),
    "a batch of no samples": (
        {"sampling": {"batch_size": 0}},
        "[sampling] batch_size = 0: must be ",
        "1",
    ),
    "a batch above 32 bits": (
        {"sampling": {"batch_size": 2**31}},
        "[sampling] batch_size = 2147483648: must be ",
        "less than 2^31",
    ),
    "a batch that is a fraction": (
        {"sampling": {"batch_size": 0.5}},
        "[sampling] batch_size = 0.5: must be a whole number",
        "",
    ),
    "unknown key of the sampling": (
        {"sampling": {"bach": 2}},
        "[sampling] unknown key 'bach': did you mean 'batch'?",
        "",
    ),
    "a batch of a problem without samples": (
        {"sampling": {"batch_size": 2}, "problem": {"kind": "quadratic", "dimension": 6}},
        "[sampling] batch_size = 2: must be left out: the subsets of this problem have no samples",
        "",
    ),
    "no local step": ({"local": {"steps": 0}}, "[local] steps = 0: must be at least 1", ""),
    "a negative local learning rate": (
        {"local": {"learning_rate": -1}},
        "[local] learning_rate = -1.0: must be a positive number",
        "",
    ),
    "local steps with the learning rate of Adam": (
        {"local": {"steps": 2}, "step": {"kind": "adam", "learning_rate": 0.001}},
        "[local] learning_rate is missing: it has a default only with [step] sgd",
        "",
    ),
    "local steps with an estimator that compares gradients": (
        {"local": {"steps": 2}, "estimator": {"kind": "byz-vr-dm21"}, "compressor": TOP_K},
        "[local] steps = 2: must be 1: [estimator] byz-vr-dm21 compares ",
        "the gradients of two models",
    ),
    "local steps with full rounds": (
        {"local": {"steps": 2}, "estimator": {"kind": "byz-vr-marina"}},
        "[local] steps = 2: must be 1: [estimator] byz-vr-marina ",
        "",
    ),
    "a batch with a decodable code": (
        DECODED | {"sampling": {"batch_size": 1}},
        "[sampling] batch_size = 1: must be left out: [coding] is decoded, which needs equal gradients",
        "",
    ),
    "an estimator with state and a decodable code": (
        DECODED | {"estimator": {"kind": "ef21-sgdm"}},
        "[estimator] kind = 'ef21-sgdm': must be plain: [coding] is decoded, which ",
        "needs the gradients of one round",
    ),
    "a biased compressor without error feedback": (
        {"estimator": {"kind": "plain"}, "compressor": TOP_K},
        "[compressor] kind = 'top-k': must be unbiased: plain never sends what it leaves out",
        "use an estimator with error feedback, such as ef21-sgdm or byz-dm21, or set [estimator] "
        "biased = true",
    ),
    "a chain that is biased without error feedback": (
        {"estimator": {"kind": "plain"}, "compressor": [TOP_K, {"kind": "terngrad"}]},
        "[compressor] kind = 'top-k + terngrad': must be unbiased",
        "",
    ),
    "unscaled coordinates without error feedback": (
        {
            "estimator": {"kind": "plain"},
            "compressor": {"kind": "random-sparsification", "keep": 3, "scaled": False},
        },
        "[compressor] kind = 'random-sparsification': must be unbiased",
        "",
    ),
    "few scaled coordinates under error feedback": (
        {
            "estimator": {"kind": "ef21"},
            "compressor": {"kind": "random-sparsification", "keep": 2},
        },
        "[compressor] kind = 'random-sparsification': must be contractive (it has δ = 2): ",
        "use random-sparsification with scaled = false",
    ),
    "a mask of each device's own with rosdhb": (
        {
            "estimator": {"kind": "rosdhb"},
            "compressor": {"kind": "random-sparsification", "keep": 3},
        },
        "[compressor] kind = 'random-sparsification': must keep the same coordinates of all ",
        'random-sparsification with index = "common"',
    ),
    "a biased compressor with rosdhb": (
        {"estimator": {"kind": "rosdhb"}, "compressor": TOP_K},
        "[compressor] kind = 'top-k': must be unbiased: rosdhb needs random-sparsification with ",
        'index = "common"',
    ),
    "a biased compressor with a momentum": (
        {"estimator": {"kind": "momentum"}, "compressor": TOP_K},
        "[compressor] kind = 'top-k': must be unbiased: momentum never sends what it leaves out; ",
        "or set [estimator] biased = true",
    ),
    "half of the scaled coordinates under error feedback": (
        {
            "estimator": {"kind": "ef14"},
            "compressor": {"kind": "random-sparsification", "keep": 3},
        },
        "[compressor] kind = 'random-sparsification': must be contractive (it has δ = 1): ",
        "",
    ),
    "few levels under error feedback": (
        {"estimator": {"kind": "byz-dm21"}, "compressor": {"kind": "qsgd", "levels": 1}},
        "[compressor] kind = 'qsgd': must be contractive (it has δ = 1.449): ",
        "qsgd with more levels",
    ),
    "clipping under error feedback": (
        {
            "estimator": {"kind": "ef21"},
            "compressor": {"kind": "stochastic-quantization", "range": [-1, 1]},
        },
        "[compressor] kind = 'stochastic-quantization': must be contractive: ",
        "",
    ),
    **{
        f"a biased compressor with {kind}": (
            {"estimator": {"kind": kind}, "compressor": TOP_K},
            f"[compressor] kind = 'top-k': must be unbiased: {kind} adds up messages, ",
            "and their bias with them",
        )
        for kind in ("byz-vr-marina", "byz-dasha-page", "diana")
    },
    "a compressor without an error bound": (
        {
            "estimator": {"kind": "diana"},
            "compressor": {"kind": "stochastic-quantization", "range": [-1, 1]},
        },
        "[compressor] kind = 'stochastic-quantization': must have an error of at most δ times ",
        "diana adds up errors",
    ),
    "a momentum above 1": (
        {"estimator": {"kind": "ef21-sgdm", "momentum": 1.5}, "compressor": TOP_K},
        "[estimator] (kind 'ef21-sgdm') momentum = 1.5: must be above 0 and at most 1",
        "the weight of the new gradient",
    ),
    "an unknown start": (
        {"estimator": {"kind": "ef21", "start": "hot"}, "compressor": TOP_K},
        "[estimator] (kind 'ef21') start = 'hot': must be one of 'cold', 'warm'",
        "",
    ),
    "full rounds with probability 0": (
        {"estimator": {"kind": "byz-vr-marina", "probability": 0}},
        "[estimator] (kind 'byz-vr-marina') probability = 0.0: must be above 0 and at most 1",
        "",
    ),
    "unknown tasks": (
        {"coding": {"kind": "cyclic", "tasks": "mixed"}},
        "[coding] (kind 'cyclic') tasks = 'mixed': must be one of 'redrawn', 'fixed'",
        "",
    ),
    "a string as pre-aggregation": (
        {"aggregator": {"before": ["nnm"]}},
        "[aggregator] before = ['nnm']: must be a list of tables, such as [{ kind =",
        "",
    ),
    "a command that is no list": (
        {"attack": {"command": "./attacker"}},
        "[attack] command = './attacker': must be a list, each a string",
        "",
    ),
    "a command with a parameter": (
        {"attack": {"command": ["./attacker"], "factor": 2}},
        "[attack] unknown key 'factor': ",
        "one of command",
    ),
    "an empty command": ({"attack": {"command": []}}, "[attack] command = []: must name a", ""),
    "data in a file that is missing": (
        {"problem": {"kind": "linear-regression", "arrays": "no/such.npz"}},
        "[problem] arrays = 'no/such.npz': must be an .npz file with features and targets",
        "No such file",
    ),
    "more devices than samples": (
        {"problem": DIGITS, "devices": {"count": 1500, "byzantine": 1}},
        "[problem] the number of devices = 1500: must be at most 1438, the number of training",
        "",
    ),
}


@pytest.mark.parametrize(("changes", "start", "part"), BAD.values(), ids=BAD)
def test_names_the_key_the_value_and_what_is_allowed(
    changes: dict[str, Any], start: str, part: str
) -> None:
    message = config_error(tables(**changes))

    assert message.startswith(start)
    assert part in message
    assert "\n" not in message


def test_names_a_data_file_that_does_not_fit_the_devices(tmp_path: Path) -> None:
    path = tmp_path / "data.npz"
    np.savez(path, features=np.ones((4, 2)), targets=np.ones(4))

    message = config_error(tables(problem={"kind": "linear-regression", "arrays": str(path)}))

    assert message == (
        f"[problem] arrays = {str(path)!r}: features has shape (4, 2): "
        "must have a row for each of 5 devices"
    )
