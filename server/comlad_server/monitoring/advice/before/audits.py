"""Warnings about settings with which [audit] protects less than expected."""

from collections.abc import Iterator

from comlad.algorithms.aggregation import AggregatorCapabilities
from comlad.algorithms.coding import DecodableCoding
from comlad.errors import Notice
from comlad.experiment.experiment import Experiment
from comlad.rounds.audit_settings import Audit
from comlad_server.audit.comparison import has_negligible_tolerance
from comlad_server.monitoring.advice.before.robustness import undefended_notice
from comlad_server.setup.prepared import PreparedRun
from comlad_server.training.stages.method import Method


def audit_warnings(prepared: PreparedRun) -> Iterator[Notice]:
    """Warn if the run has audits, and the other settings do not suit them."""
    experiment = prepared.experiment
    audit = experiment.audit
    if audit is None:
        return

    yield from _clipping_warnings(experiment)
    yield from _tolerance_warnings(audit, prepared.method)


def _clipping_warnings(experiment: Experiment) -> Iterator[Notice]:
    """Warn if nothing limits the norm of an update that has not been audited."""
    aggregator = experiment.aggregator
    is_mean = AggregatorCapabilities.of(aggregator.rule).averages
    has_decoder = isinstance(experiment.coding, DecodableCoding)
    if is_mean and not aggregator.clips and not has_decoder:
        yield undefended_notice(
            "[audit] with an unclipped mean: one update with a large norm can ruin the "
            'model before its sender is caught; set aggregator.before = [{ kind = "arc" }]',
        )


def _tolerance_warnings(audit: Audit, method: Method) -> Iterator[Notice]:
    """Warn if an attack fits into the tolerance for rounding errors.

    Warns:
        audit-tolerance-exploitable: Devices with a tolerance for rounding errors can shift their
            updates slightly without failing an audit.
            Fix: In `audit.heterogeneous`, list only devices whose hardware differs from the
            server's.
    """
    if audit.heterogeneous and not has_negligible_tolerance(method):
        yield Notice(
            "audit-tolerance-exploitable",
            "[audit] heterogeneous: these devices can shift every coordinate by at least "
            f"{2 * method.local.rounding:.1e} of the largest gradient in each round "
            "without failing an audit; list only devices whose hardware differs from the "
            "server's",
        )
