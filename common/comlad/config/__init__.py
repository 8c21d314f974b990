"""Read and validate configuration: TOML tables, options, TLS certificates and plug-in files."""

from comlad.config._arguments import check_address, is_loopback, parse_ids, split_address, write_ids
from comlad.config._checks import (
    NEEDS_PYTORCH,
    error_context,
    invalid,
    read_file,
    require,
    unreadable,
)
from comlad.config._fields import read_fields, write_fields
from comlad.config._imports import import_root, source_digests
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
    is_reference,
    load_announced_references,
    load_references,
    loaded_function,
    referenced_files,
    without_directories,
)
from comlad.config._ranges import (
    Decay,
    FiniteFloat,
    Fraction,
    NonNegativeFloat,
    NonNegativeInt,
    PositiveFloat,
    PositiveInt,
    Probability,
    Validated,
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
    "Decay",
    "FiniteFloat",
    "Fraction",
    "Keys",
    "NonNegativeFloat",
    "NonNegativeInt",
    "OptionParser",
    "PeerIdentity",
    "PositiveFloat",
    "PositiveInt",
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
    "source_digests",
    "split_address",
    "unknown",
    "unreadable",
    "with_assignments",
    "without_directories",
    "write_fields",
    "write_ids",
]
