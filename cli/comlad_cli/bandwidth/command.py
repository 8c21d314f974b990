"""`comlad bandwidth`: estimate the traffic of a model, or measure that of experiments."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from comlad.config.checks import require, require_packages
from comlad.config.overrides import Override
from comlad.errors import ConfigError
from comlad_cli.bandwidth.estimate import estimate_bandwidth, is_model_path
from comlad_cli.subcommands import BANDWIDTH_OUT, STUDY_PACKAGES

# The options that only apply to training runs.
_MEASUREMENT_OPTIONS = ("hosts", "loopback", "accuracy", "target", "out", "rounds", "seed")


def bandwidth(
    files: Sequence[Path],
    *,
    parameters: str | None,
    devices: int | None,
    overrides: Sequence[Override],
    as_json: bool,
    **options: Any,
) -> str | None:
    """Return an estimate if a model or its size is given. Otherwise run and print a measurement."""
    models: list[Path | str] = [file for file in files if is_model_path(file)]
    experiments = [file for file in files if not is_model_path(file)]
    if parameters is not None:
        models.append(parameters)

    links = options["links"]
    require(len(set(links)) == len(links), "--link", list(links), "must not repeat a link")

    ignores_network = models or links or options["loopback"]
    if ignores_network and any(override.path[0] == "network" for override in overrides):
        problem = "an estimate, --link and --loopback replace [network], so --set cannot change it"
        raise ConfigError(f"{problem}; describe the link with --link", key="--set", code="conflict")
    if not models:
        _measure(experiments, devices, as_json, options | {"overrides": overrides})
        return None

    if len(models) > 1:
        problem = f"an estimate takes one model, but got {' and '.join(map(str, models))}"
        fix = "pass one size or one file; for a sharded model, pass its directory"
        raise ConfigError(f"{problem}; {fix}", key="--parameters", code="conflict")
    for name in _MEASUREMENT_OPTIONS:
        if options[name] is not None and options[name] is not False:
            message = f"--{name} does not apply to an estimate, which runs no training; remove it"
            raise ConfigError(message, key=f"--{name}", code="conflict")

    return estimate_bandwidth(
        models[0], devices, links, files=experiments, overrides=overrides, as_json=as_json
    )


def _measure(
    files: Sequence[Path], devices: int | None, as_json: bool, options: dict[str, Any]
) -> None:
    if devices is not None:
        problem = "--devices only applies to an estimate"
        fix = "add --parameters, or use --set devices.count=N instead"
        raise ConfigError(f"{problem}; {fix}", key="--devices", code="conflict")
    require_packages("the command bandwidth", *STUDY_PACKAGES)

    # Imported here, because an estimate must start quickly and without the optional packages.
    from comlad_cli.bandwidth.measurement import measure_bandwidth

    out = options.pop("out") or BANDWIDTH_OUT
    measure_bandwidth(out, as_json, files=files, **options)
