"""A user's model: find its tensors, and copy them to and from the flat vectors of a run.

Read `_tensors.py` first.
"""

from comlad_device.script.model._accelerators import (
    accelerator_states,
    accelerators_of,
    has_accelerator,
)
from comlad_device.script.model._classification import is_module, modules_by_prefix
from comlad_device.script.model._frozen_copies import modules_of_frozen_copy
from comlad_device.script.model._sharded import full_value, is_sharded, local_shard, shard_position
from comlad_device.script.model._side_effects import without_side_effects
from comlad_device.script.model._tensors import (
    ModelTensors,
    Reader,
    bit_patterns,
    is_plain,
    plain_parts,
)
from comlad_device.script.model._unsent import summarize_unsent, unsent_differences

__all__ = [
    "ModelTensors",
    "Reader",
    "accelerator_states",
    "accelerators_of",
    "bit_patterns",
    "full_value",
    "has_accelerator",
    "is_module",
    "is_plain",
    "is_sharded",
    "local_shard",
    "modules_by_prefix",
    "modules_of_frozen_copy",
    "plain_parts",
    "shard_position",
    "summarize_unsent",
    "unsent_differences",
    "without_side_effects",
]
