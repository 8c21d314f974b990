"""Warnings about settings that are valid, but are known to train poorly or have no effect.

Each module covers one topic. To add a warning, yield it in the module of its topic. Only a new
topic needs a line in one of the two lists below, which set the order of the warnings.
"""

from comlad.errors import Notice
from comlad.experiment import Experiment
from comlad_server.advice._before._attacks import attack_warnings, trigger_warnings
from comlad_server.advice._before._audits import audit_warnings
from comlad_server.advice._before._downlink import downlink_warnings
from comlad_server.advice._before._evaluation import evaluation_warnings
from comlad_server.advice._before._local_training import local_training_warnings
from comlad_server.advice._before._membership import membership_warnings
from comlad_server.advice._before._reruns import derived_settings_warnings, rerun_warnings
from comlad_server.advice._before._robustness import robustness_warnings
from comlad_server.advice._before._sparse_updates import sparse_update_warnings
from comlad_server.advice._before._split import split_warnings
from comlad_server.advice._before._start import encoding_warnings, leakage_warnings
from comlad_server.advice._before._trusted_device import absence_warnings, missing_class_warnings
from comlad_server.advice._before._votes import vote_warnings
from comlad_server.advice._before._weights import scaled_weight_warnings
from comlad_server.advice._short_runs import short_run_warnings
from comlad_server.setup import PreparedRun


def before_run(prepared: PreparedRun) -> list[Notice]:
    """The warnings about the settings and the data, which a program shows before round 0.

    Some checks read all samples or try out the aggregator, so keep the result.
    """
    experiment = prepared.experiment
    method = prepared.method
    data = prepared.data
    return [
        *experiment_warnings(experiment),
        *rerun_warnings(experiment),
        *experiment.override_warnings,
        *data.warnings,
        *scaled_weight_warnings(prepared),
        *missing_class_warnings(experiment, data),
        *encoding_warnings(experiment.start_from, data.encoding),
        *downlink_warnings(prepared),
        *sparse_update_warnings(experiment, method.width),
        *short_run_warnings(prepared, experiment.rounds),
        *vote_warnings(prepared),
        *local_training_warnings(experiment),
        *audit_warnings(prepared),
        *trigger_warnings(prepared),
    ]


def experiment_warnings(experiment: Experiment) -> list[Notice]:
    """The part of `before_run` that needs no data. A study shows it before any run starts."""
    return [
        *derived_settings_warnings(experiment),
        *split_warnings(experiment.problem),
        *robustness_warnings(experiment),
        *absence_warnings(experiment),
        *attack_warnings(experiment),
        *membership_warnings(experiment),
        *evaluation_warnings(experiment),
        *leakage_warnings(experiment),
    ]
