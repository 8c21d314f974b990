"""Optional features that take part in several steps of setting up a run, one module each.

To add a feature, subclass `Feature` and list it here. Its work during the rounds belongs in a stage
(`comlad.method`) or a hook (`comlad.engine.RoundHook`), which the feature installs.
"""

from comlad.experiment._experiment import Experiment
from comlad.experiment._features.audits import Audits
from comlad.experiment._features.backdoors import Backdoors
from comlad.experiment._features.base import Feature
from comlad.experiment._features.device_data import DeviceData
from comlad.experiment._features.local_training import LocalSteps
from comlad.experiment._features.privacy import DifferentialPrivacy
from comlad.experiment._features.scripts import TrainingScripts
from comlad.experiment._features.weights import SampleWeights

__all__ = ["Feature", "features_of"]

_FEATURES = (
    LocalSteps,
    Audits,
    DifferentialPrivacy,
    DeviceData,
    SampleWeights,
    TrainingScripts,
    Backdoors,
)


def features_of(experiment: Experiment) -> list[Feature]:
    """The features that an experiment uses."""
    return [feature for cls in _FEATURES if (feature := cls.of(experiment)) is not None]
