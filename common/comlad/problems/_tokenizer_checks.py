"""Keep transformers inside the directory from which it loads a tokenizer.

The server can name any repository on the Hub, so the files of a tokenizer are untrusted.
transformers passes their keys to the tokenizer's constructor, where some of them are paths.
"""

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from comlad.problems._neural_network import setting_error
from comlad.system.paths import peer_path

# Older versions of transformers saved the author's local paths under these keys.
_STALE_KEYS = ("merges_file", "special_tokens_map_file", "tokenizer_file", "vocab_file")
# The keys of tokenizer_config.json, and of the tables in it, whose values are opened as files.
_PATH_KEY = re.compile(
    r"\w+_files?|\w+_spm|init_inputs|merges|vocab"
    r"|mecab_option|sudachi_(config_path|dict_type|resource_dir)"
)
_TOKEN_KEY = re.compile(r"\w+_tokens?")
# Only plain tokenizers are supported, not the classes that choose or combine others.
_TOKENIZER_CLASS = re.compile(r"(?!Auto|Rag)\w*(Tokenizer(Fast|Legacy)?|Backend)")


def check_configurations(key: str, name: str, directory: Path) -> None:
    """Raise ConfigError if a configuration could lead to a file outside the directory.

    Args:
        key: "model" or "tokenizer".
        name: The value of that key.
        directory: The directory with the files.
    """
    for file, setting in _unsafe_settings(directory):
        problem = f"sets {setting[:100]!r} in {file}, which can make a device open other files"
        fix = "use a local copy of the directory without that key"
        raise setting_error(key, name, f"{problem}; {fix}")

    # Exporting the tokenizer writes each chat template to a file of the same name.
    templates = _read_table(directory / "tokenizer_config.json").get("chat_template")
    fix = "rename it in a local copy of tokenizer_config.json"
    for template in _template_names(templates):
        peer_path(f"{template}.jinja", subject=f"the {key}'s chat template", fix=fix, key=key)


def check_vocabulary(directory: Path) -> None:
    """Raise ConfigError unless tokenizer.json contains its vocabulary. This parses a large file."""
    model = _read_table(directory / "tokenizer.json").get("model")
    if isinstance(model, dict) and isinstance(model.get("vocab"), str):
        problem = "has a string instead of a vocabulary in tokenizer.json"
        fix = "write the tokenizer with save_pretrained"
        raise setting_error("tokenizer", str(directory), f"{problem}; {fix}")


def stale_path_overrides(directory: Path) -> dict[str, None]:
    """The arguments with which `from_pretrained` ignores the paths that a tokenizer records."""
    settings = _read_table(directory / "tokenizer_config.json")
    return {key: None for key in _STALE_KEYS if settings.get(key)}


def _unsafe_settings(directory: Path) -> Iterator[tuple[str, str]]:
    """Yield the file name and the key of each setting that must be refused."""
    config = _read_table(directory / "config.json")
    if config.get("configuration_files"):
        yield "config.json", "configuration_files"
    if _names_foreign_class(config):
        yield "config.json", "tokenizer_class"

    settings = _read_table(directory / "tokenizer_config.json")
    if _names_foreign_class(settings):
        yield "tokenizer_config.json", "tokenizer_class"
    for setting, value in settings.items():
        if setting not in _STALE_KEYS and _is_path(setting, value):
            yield "tokenizer_config.json", setting

    # This file must hold only tokens.
    for setting, value in _read_table(directory / "special_tokens_map.json").items():
        can_hold_path = isinstance(value, str | list | dict)
        if can_hold_path and not _TOKEN_KEY.fullmatch(setting):
            yield "special_tokens_map.json", setting


def _names_foreign_class(settings: dict[str, Any]) -> bool:
    name = settings.get("tokenizer_class")
    return bool(name) and not _TOKENIZER_CLASS.fullmatch(str(name))


def _is_path(setting: str, value: object) -> bool:
    """Return True if a setting is a path, or is a table of options of which one is a path."""
    entries = [(setting, value)]
    if isinstance(value, dict):
        entries.extend(value.items())
    return any(entry and _PATH_KEY.fullmatch(name) for name, entry in entries)


def _template_names(templates: object) -> list[object]:
    """The names in `chat_template`, which is a single template, a table, or a list of tables."""
    if isinstance(templates, dict):
        return list(templates)
    if isinstance(templates, list):
        return [template.get("name") for template in templates if isinstance(template, dict)]
    return []


def _read_table(path: Path) -> dict[str, Any]:
    """Parse a JSON object. It is empty if the file is missing, or unusable for transformers too."""
    try:
        table = json.loads(path.read_bytes())
    except (OSError, RecursionError, ValueError):
        return {}
    return table if isinstance(table, dict) else {}
