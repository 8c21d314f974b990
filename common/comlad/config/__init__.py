"""Read and validate configuration: TOML tables, options, TLS certificates and plug-in files.

Read _fields.py first: it converts a TOML table to the dataclass that is its schema. _registry.py
selects that dataclass by `kind`. _checks.py and _names.py build the error messages.
"""

from comlad.config._arguments import check_address, is_loopback, parse_ids, split_address, write_ids
from comlad.config._checks import (
    NEEDS_PYTORCH,
    error_context,
    invalid,
    read_file,
    require,
    require_packages,
    unreadable,
)
from comlad.config._fields import (
    FiniteFloat,
    Fraction,
    MomentumFactor,
    NonNegativeFloat,
    NonNegativeInt,
    PositiveFloat,
    PositiveInt,
    PositiveInt32,
    Probability,
    Validated,
    read_fields,
    write_fields,
)
from comlad.config._keys import (
    EXPIRY_WARNING_S,
    SERVER,
    SERVER_NAME,
    WATCHER,
    Keys,
    PeerIdentity,
    key_directories,
    parse_identity,
    read_keys,
)
from comlad.config._names import OptionParser, unknown
from comlad.config._plugin_files import (
    DEVICE_ID,
    import_root,
    is_reference,
    load_announced_references,
    load_references,
    loaded_function,
    referenced_files,
    source_digests,
    without_directories,
)
from comlad.config._registry import Registry, has_shortcut, replaces_only
from comlad.config._toml import add_change_options, parse_assignment, read_toml, with_assignments

__all__ = [
    "DEVICE_ID",
    "EXPIRY_WARNING_S",
    "NEEDS_PYTORCH",
    "SERVER",
    "SERVER_NAME",
    "WATCHER",
    "FiniteFloat",
    "Fraction",
    "Keys",
    "MomentumFactor",
    "NonNegativeFloat",
    "NonNegativeInt",
    "OptionParser",
    "PeerIdentity",
    "PositiveFloat",
    "PositiveInt",
    "PositiveInt32",
    "Probability",
    "Registry",
    "Validated",
    "add_change_options",
    "check_address",
    "error_context",
    "has_shortcut",
    "import_root",
    "invalid",
    "is_loopback",
    "is_reference",
    "key_directories",
    "load_announced_references",
    "load_references",
    "loaded_function",
    "parse_assignment",
    "parse_identity",
    "parse_ids",
    "read_fields",
    "read_file",
    "read_keys",
    "read_toml",
    "referenced_files",
    "replaces_only",
    "require",
    "require_packages",
    "source_digests",
    "split_address",
    "unknown",
    "unreadable",
    "with_assignments",
    "without_directories",
    "write_fields",
    "write_ids",
]
