"""The warning about a run that is too short for its sparsifier to reach every parameter."""

from collections.abc import Iterator

from comlad.algorithms.compression import Sparsifier, chain_stages, mask_scope
from comlad.errors import Notice
from comlad_server.records.coverage import format_share
from comlad_server.setup.prepared import PreparedRun


def short_run_warnings(prepared: PreparedRun) -> Iterator[Notice]:
    """Warn if some parameters stay unsent, even if no coordinate is ever sent twice.

    Warns:
        parameters-never-updated: The run is too short for the sparsifier to send every parameter,
            so only a part of the model is trained.
            Fix: Increase `rounds`, or compress less.
    """
    method = prepared.method
    rounds = prepared.rounds
    sparsifier = chain_stages(method.compressor)[0]
    if rounds == 0 or not isinstance(sparsifier, Sparsifier):
        return
    # Some estimators start with a dense update. For Byz-VR-MARINA, the first round is a full one.
    is_full_round = method.estimator.full_round_probability > 0
    if method.estimator.sends_uncompressed(is_full_round, first=True):
        return

    has_common_mask = mask_scope(sparsifier) == "round"
    masks_per_round = 1 if has_common_mask else prepared.experiment.devices.participants
    sent = rounds * masks_per_round * sparsifier.kept_count(method.width)
    if sent < method.width:
        yield Notice(
            "parameters-never-updated",
            f"with rounds = {rounds}, the compressor never sends at least "
            f"{format_share(1 - sent / method.width)} of the parameters; increase rounds, or "
            "compress less",
        )
