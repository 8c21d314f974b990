"""Read and validate configuration: TOML tables, options and plug-in files.

A dataclass defines the keys and types of each TOML table. Read _fields.py first: it converts tables
to dataclasses. _registry.py selects the dataclass by the table's `kind`. _checks.py and _names.py
build the error messages.
_plugin_files.py loads *references*, which are settings of the form FILE.py:NAME that name an object
in a user's Python file. _capabilities.py defines how a component declares its fast paths.
_copies.py gives each user of a plug-in its own copy, and _reuse.py recycles unchanged copies.
_saved.py reads the settings that a run has saved.
_overrides.py applies changes such as those of --set. _removed.py lists removed keys and commands.
_origins.py keeps each path relative to the file that contains it.
"""

from comlad.config._arguments import (
    check_address,
    describe_devices,
    format_ids,
    format_ranges,
    id_ranges,
    is_loopback,
    parse_ids,
    parse_ranges,
    split_address,
)
from comlad.config._capabilities import Capabilities, need, overrides_without, promise, shortcut
from comlad.config._checks import (
    ErrorCollector,
    combined_error,
    error_context,
    install_advice,
    invalid_value_error,
    parts_of,
    read_file,
    require,
    require_packages,
    unreadable_file_error,
)
from comlad.config._copies import (
    ComponentCopies,
    PrivateCopy,
    fresh_copy,
    plugins_in,
    temporary_copy,
)
from comlad.config._fields import (
    NOT_A_KEY,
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
    key_fields,
    read_fields,
    write_fields,
)
from comlad.config._live_functions import register_function
from comlad.config._names import OptionParser, refuse_removed, unknown_name_error
from comlad.config._origins import (
    absolute_path,
    file_origins,
    normalized_path,
    origin_of,
    without_origins,
    written_in,
)
from comlad.config._overrides import Override, add_change_options, parse_overrides, with_overrides
from comlad.config._plugin_files import (
    import_root,
    is_reference,
    load_references,
    load_server_references,
    loaded_function,
    normalized_source,
    referenced_files,
    source_digest,
    source_digests,
    without_directories,
)
from comlad.config._registry import Registry
from comlad.config._reuse import is_plugin
from comlad.config._saved import (
    CHOSEN_HEADER,
    INITIAL_FILE,
    RESOLVED_FILE,
    RUN_FORMAT,
    format_error,
    is_record,
    is_saved_by_run,
    read_record,
    read_saved_tables,
    refuse_outdated_run,
    was_edited,
)
from comlad.config._toml import inline_toml, read_toml

__all__ = [
    "CHOSEN_HEADER",
    "INITIAL_FILE",
    "NOT_A_KEY",
    "RESOLVED_FILE",
    "RUN_FORMAT",
    "Capabilities",
    "ComponentCopies",
    "ErrorCollector",
    "FiniteFloat",
    "Fraction",
    "MomentumFactor",
    "NonNegativeFloat",
    "NonNegativeInt",
    "OptionParser",
    "Override",
    "PositiveFloat",
    "PositiveInt",
    "PositiveInt32",
    "PrivateCopy",
    "Probability",
    "Registry",
    "Validated",
    "absolute_path",
    "add_change_options",
    "check_address",
    "combined_error",
    "describe_devices",
    "error_context",
    "file_origins",
    "format_error",
    "format_ids",
    "format_ranges",
    "fresh_copy",
    "id_ranges",
    "import_root",
    "inline_toml",
    "install_advice",
    "invalid_value_error",
    "is_loopback",
    "is_plugin",
    "is_record",
    "is_reference",
    "is_saved_by_run",
    "key_fields",
    "load_references",
    "load_server_references",
    "loaded_function",
    "need",
    "normalized_path",
    "normalized_source",
    "origin_of",
    "overrides_without",
    "parse_ids",
    "parse_overrides",
    "parse_ranges",
    "parts_of",
    "plugins_in",
    "promise",
    "read_fields",
    "read_file",
    "read_record",
    "read_saved_tables",
    "read_toml",
    "referenced_files",
    "refuse_outdated_run",
    "refuse_removed",
    "register_function",
    "require",
    "require_packages",
    "shortcut",
    "source_digest",
    "source_digests",
    "split_address",
    "temporary_copy",
    "unknown_name_error",
    "unreadable_file_error",
    "was_edited",
    "with_overrides",
    "without_directories",
    "without_origins",
    "write_fields",
    "written_in",
]
