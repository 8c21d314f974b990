"""Optional features that take part in several steps of setting up a run, one module each.

To add a feature, subclass `Feature` and list it here. Its work during the rounds belongs in a stage
(`comlad.method`) or a hook (`comlad.rounds.RoundHook`), which the feature installs.
"""

from comlad.datasets import is_on_devices, weights_by_samples
from comlad.experiment._experiment import Experiment
from comlad.experiment._features.audits import Audits
from comlad.experiment._features.backdoors import Backdoors
from comlad.experiment._features.device_data import DeviceData
from comlad.experiment._features.evaluation_only import EvaluationOnly
from comlad.experiment._features.local_training import LocalSteps, sends_model_changes
from comlad.experiment._features.membership import ChangingMembership
from comlad.experiment._features.privacy import DifferentialPrivacy
from comlad.experiment._features.scripts import TrainingScripts
from comlad.experiment._features.validation import Validation
from comlad.experiment._features.weights import SampleWeights
from comlad.experiment._loaded import Feature


def features_of(experiment: Experiment) -> list[type[Feature]]:
    """The features that an experiment uses."""
    is_used = {
        LocalSteps: experiment.local.steps > 1 or sends_model_changes(experiment),
        Audits: experiment.audit is not None,
        DifferentialPrivacy: experiment.privacy is not None,
        DeviceData: is_on_devices(experiment.problem),
        SampleWeights: weights_by_samples(experiment.problem),
        TrainingScripts: experiment.uses_scripts,
        ChangingMembership: experiment.has_site_data,
        Validation: experiment.has_validation,
        Backdoors: experiment.trigger is not None,
        EvaluationOnly: experiment.rounds == 0,
    }
    return [feature for feature in is_used if is_used[feature]]
