"""Warnings about settings with which [audit] protects less than expected."""

from collections.abc import Iterator

from comlad.algorithms.aggregation import AggregatorCapabilities, PreAggregatorCapabilities
from comlad.algorithms.coding import DecodableCoding
from comlad.errors import Notice
from comlad.experiment import Experiment
from comlad.rounds import Audit
from comlad_server.audit import has_negligible_tolerance
from comlad_server.setup import PreparedRun
from comlad_server.stages import Method


def audit_warnings(prepared: PreparedRun) -> Iterator[Notice]:
    """Warn if the run has audits, and the other settings do not suit them."""
    experiment = prepared.experiment
    audit = experiment.audit
    if audit is None:
        return

    yield from _clipping_warnings(experiment)
    yield from _lost_data_warnings(prepared)
    yield from _tolerance_warnings(audit, prepared.method)


def _clipping_warnings(experiment: Experiment) -> Iterator[Notice]:
    """Warn if nothing limits the norm of an update that has not been audited.

    Warns:
        audit-without-clipping: The mean is not clipped, so one update with a large norm can ruin
            the model before an audit catches its sender.
            Fix: Set `aggregator.before = [{ kind = "arc" }]`.
    """
    aggregator = experiment.aggregator
    is_mean = AggregatorCapabilities.of(aggregator.rule).averages
    has_clipping = any(PreAggregatorCapabilities.of(step).clips for step in aggregator.before)
    has_decoder = isinstance(experiment.coding, DecodableCoding)
    if is_mean and not has_clipping and not has_decoder:
        yield Notice(
            "audit-without-clipping",
            "[audit] with an unclipped mean: one update with a large norm can ruin the "
            'model before its sender is caught; set aggregator.before = [{ kind = "arc" }]',
        )


def _lost_data_warnings(prepared: PreparedRun) -> Iterator[Notice]:
    """Warn if no device takes over the subset of an excluded device.

    Warns:
        audit-loses-data: If an audit excludes a device, nobody trains on its data any more.
            Fix: Set `audit.reassign = true`, and remove `problem.weights = "samples"` and
            `downlink.permutation = "own"`.
    """
    experiment = prepared.experiment
    keeps_all_data = experiment.reassigns_subsets or prepared.data.copies
    if experiment.keeps_subsets and not keeps_all_data:
        yield Notice(
            "audit-loses-data",
            "[audit] with fixed tasks: the data of an excluded device is lost for "
            "training; to reassign it, set audit.reassign = true and remove "
            'problem.weights = "samples" and downlink.permutation = "own"',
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
