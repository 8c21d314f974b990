"""Warnings about settings that are valid, but have no effect, or make a result misleading.

Each module covers one topic. To add a warning, yield it in the module of its topic. Only a new
topic needs a line in one of the two lists below, which set the order of the warnings.
"""

from comlad.errors import Notice
from comlad.experiment.experiment import Experiment
from comlad_server.monitoring.advice.before.attacks import attack_warnings, trigger_warnings
from comlad_server.monitoring.advice.before.audits import audit_warnings
from comlad_server.monitoring.advice.before.evaluation import evaluation_warnings
from comlad_server.monitoring.advice.before.reruns import derived_settings_warnings, rerun_warnings
from comlad_server.monitoring.advice.before.robustness import (
    robustness_warnings,
    sparse_update_warnings,
)
from comlad_server.monitoring.advice.before.short_runs import short_run_warnings
from comlad_server.monitoring.advice.before.start import encoding_warnings, leakage_warnings
from comlad_server.monitoring.advice.before.trusted_device import missing_class_warnings
from comlad_server.monitoring.advice.before.unused_settings import (
    unused_downlink_warnings,
    unused_setting_warnings,
)
from comlad_server.setup.prepared import PreparedRun


def before_run(prepared: PreparedRun) -> list[Notice]:
    """The warnings about the settings and the data, which a program shows before round 0.

    Some checks read all samples or try out the compressor, so keep the result.
    """
    experiment = prepared.experiment
    data = prepared.data
    return [
        *experiment_warnings(experiment),
        *rerun_warnings(experiment),
        *experiment.override_warnings,
        *data.warnings,
        *missing_class_warnings(experiment, data),
        *encoding_warnings(experiment.start_from, data.encoding),
        *unused_downlink_warnings(prepared),
        *short_run_warnings(prepared),
        *sparse_update_warnings(experiment, prepared.method.width),
        *audit_warnings(prepared),
        *trigger_warnings(prepared),
    ]


def experiment_warnings(experiment: Experiment) -> list[Notice]:
    """The part of `before_run` that needs no data. A study shows it before any run starts."""
    return [
        *derived_settings_warnings(experiment),
        *unused_setting_warnings(experiment),
        *robustness_warnings(experiment),
        *attack_warnings(experiment),
        *evaluation_warnings(experiment),
        *leakage_warnings(experiment),
    ]
