"""Set up a run with a backdoor trigger, in [attack] or in [evaluation]."""

from comlad.algorithms.attacks import AttackCapabilities
from comlad.config.checks import error_context
from comlad.errors import ConfigError
from comlad.problems import Trigger
from comlad_server.setup.loaded import LoadedRun


def check_trigger(run: LoadedRun, trigger: Trigger) -> None:
    """Raise ConfigError if the trigger does not work with the data or with the attack."""
    experiment = run.experiment
    attack_trigger = getattr(experiment.attack, "trigger", None)
    if attack_trigger is not None and attack_trigger != trigger:
        message = "[evaluation] trigger differs from [attack] trigger; set only one of them"
        raise ConfigError(message, key="evaluation.trigger", code="conflict")

    table = "[evaluation]" if experiment.evaluation.trigger else "[attack]"
    with error_context(table):
        size = trigger.size(run.objective)
        if getattr(experiment.problem, "unit_rows", False):
            message = "a trigger cannot be added to normalized rows; remove problem.unit_rows"
            raise ConfigError(message, key="trigger", code="conflict")
        if AttackCapabilities.of(experiment.attack).divides_trigger and size < 2:
            message = "the trigger must have at least two pixels or columns to divide"
            example = "for a table, set trigger.columns = [0, 1]"
            raise ConfigError(f"{message}; {example}", key="trigger", code="conflict")
