"""Experiment files: their tables, presets, defaults and incompatible combinations.

Read _experiment.py first: an `Experiment` holds every setting of a run. _toml_tables.py reads one
from TOML tables, and _files.py from a file. `comlad_server.setup` then loads its data, and returns
a run that is ready to start.
"""

from comlad.experiment._attack_program import refuse_program_as_attack
from comlad.experiment._attack_settings import attack_claim, attack_settings, comparable_value
from comlad.experiment._compatibility import CONFLICTS, Setup, check_compatibility
from comlad.experiment._descriptions import (
    DescriptionLine,
    describe_filled_in,
    describe_overridden,
    describe_surprises,
)
from comlad.experiment._experiment import Experiment, ExternalAttack
from comlad.experiment._files import (
    encode_chosen,
    encode_resolved,
    override_warnings,
    read_experiment_file,
)
from comlad.experiment._paths import with_absolute_paths
from comlad.experiment._presets import PRESETS
from comlad.experiment._saved_paths import (
    absolute_from,
    noting_absolute_paths,
    relative_to,
    without_locations,
)
from comlad.experiment._secrets import secrets_of
from comlad.experiment._toml_tables import (
    as_control,
    changed_tables,
    code_directories,
    fixed_settings,
    is_experiment_key,
    python_files,
    read_attack_options,
    read_experiment,
    replaces_table,
    selects_external_attack,
    write_experiment,
)

__all__ = [
    "CONFLICTS",
    "PRESETS",
    "DescriptionLine",
    "Experiment",
    "ExternalAttack",
    "Setup",
    "absolute_from",
    "as_control",
    "attack_claim",
    "attack_settings",
    "changed_tables",
    "check_compatibility",
    "code_directories",
    "comparable_value",
    "describe_filled_in",
    "describe_overridden",
    "describe_surprises",
    "encode_chosen",
    "encode_resolved",
    "fixed_settings",
    "is_experiment_key",
    "noting_absolute_paths",
    "override_warnings",
    "python_files",
    "read_attack_options",
    "read_experiment",
    "read_experiment_file",
    "refuse_program_as_attack",
    "relative_to",
    "replaces_table",
    "secrets_of",
    "selects_external_attack",
    "with_absolute_paths",
    "without_locations",
    "write_experiment",
]
