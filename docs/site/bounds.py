"""Tabulate the proven bounds of the aggregators and the compressors."""

import math
from dataclasses import MISSING, fields

from comlad.algorithms.aggregation import CertifiedAggregator
from comlad.algorithms.compression import COMPRESSORS, HasErrorBounds
from comlad_cli.output.listing import REGISTRIES
from comlad_cli.output.tables import Table


def kappa_table() -> str:
    """The robustness coefficient κ of each aggregator that has one, with default parameters."""
    settings = [(100, 20), (100, 30), (20, 4)]  # n and f
    rows = []
    for kind, component in sorted(REGISTRIES["aggregators"].builtin.items()):
        if any(field.default is MISSING for field in fields(component)):
            continue
        aggregator = component()
        if not isinstance(aggregator, CertifiedAggregator):
            continue

        kappas = [aggregator.kappa(n, f) for n, f in settings]
        if any(math.isfinite(kappa) for kappa in kappas):
            cells = [f"{kappa:.3g}" if math.isfinite(kappa) else "–" for kappa in kappas]
            rows.append([kind, *cells])

    headings = [f"n = {n}, f = {f}" for n, f in settings]
    return Table(["aggregator", *headings], rows).to_markdown()


def error_table() -> str:
    """The error bounds and the payload size of each compressor that states them."""
    # configuration.toml quotes these values.
    dimension = 100
    parameters = {"keep": 30, "levels": 4}

    rows = []
    for kind, component in sorted(REGISTRIES["compressors"].builtin.items()):
        accepted = {field.name for field in fields(component)}
        table = {name: value for name, value in parameters.items() if name in accepted}
        compressor = COMPRESSORS.read({"kind": kind, **table})
        if isinstance(compressor, HasErrorBounds):
            numbers = [
                compressor.delta(dimension),
                compressor.alpha(dimension),
                compressor.payload_bits(dimension),
            ]
            cells = ["–" if number is None else f"{number:.4g}" for number in numbers]
            rows.append([kind, *cells])
    return Table(["compressor", "δ", "α", "bits"], rows).to_markdown()
