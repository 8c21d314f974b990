"""Advice after a run: the model's grade, and the summary's warnings."""

import logging

from msgspec.structs import replace

from comlad.errors import Notice, describe_exception
from comlad_server.monitoring.advice.after.audits import audit_warnings
from comlad_server.monitoring.advice.after.evaluation import (
    local_tensor_warnings,
    untested_class_warnings,
)
from comlad_server.monitoring.advice.after.grade_inputs import grade_inputs
from comlad_server.monitoring.advice.after.lost_states import lost_state_warnings
from comlad_server.monitoring.advice.after.unused_updates import (
    attack_warnings,
    idle_attack_warnings,
    skipped_round_warnings,
    straggler_warnings,
)
from comlad_server.monitoring.advice.after.verdict import advise_on_verdict
from comlad_server.monitoring.advice.before.weights import sample_weight_warnings
from comlad_server.monitoring.advice.best_model import best_model_warnings
from comlad_server.monitoring.advice.devices import check_devices
from comlad_server.monitoring.advice.during import RunAdvisor
from comlad_server.monitoring.advice.final_model import delivery_warnings
from comlad_server.records.summary import RunAdvice
from comlad_server.setup.prepared import PreparedRun
from comlad_server.training.progress.result import SessionResult

__all__ = ["after_run", "skipped_round_warnings"]

logger = logging.getLogger(__name__)


def after_run(
    prepared: PreparedRun, result: SessionResult, advisor: RunAdvisor | None = None
) -> RunAdvice:
    """Return the advice on a run that has ended, for `Summary.with_advice`.

    A networked run passes the `advisor` that has observed its connections. No exception escapes,
    because the program has not saved the model and the summary yet.

    Warns:
        advice-failed: An internal error has interrupted the checks of a finished run. Its model and
            its measurements are complete, but it has no grade, and other warnings may be missing.
            Fix: Judge the model by its metrics, and report the error with its traceback.
    """
    try:
        return _advise(prepared, result, advisor)
    except Exception as error:
        logger.exception("the checks of the finished run have failed")
        problem = f"the finished run could not be checked ({describe_exception(error)})"
        notice = Notice("advice-failed", f"{problem}; judge its model by the metrics")
        return RunAdvice(notices=[notice, *result.engine.warnings])


def _advise(prepared: PreparedRun, result: SessionResult, advisor: RunAdvisor | None) -> RunAdvice:
    on_verdict = advise_on_verdict(grade_inputs(prepared, result), result.summary.verdict)
    on_devices = check_devices(result.review)
    on_connections = [] if advisor is None else advisor.connection_warnings(result)

    notices = [
        *on_verdict.notices,
        *on_connections,
        *result.engine.warnings,
        *delivery_warnings(result.engine),
        *straggler_warnings(prepared, result.totals),
        *untested_class_warnings(prepared, result.summary.recall),
        *attack_warnings(prepared, result.summary.attack),
        *local_tensor_warnings(prepared, result),
        *skipped_round_warnings(result.totals),
        *on_devices.warnings,
        *lost_state_warnings(result),
    ]
    notices += audit_warnings(result)
    if result.verdict_inputs.failure is None:
        notices += idle_attack_warnings(prepared, result)
        notices += best_model_warnings(result)
    weight_notices = []
    if result.summary.weights is not None:
        weight_notices = sample_weight_warnings(prepared, result.samples)
    return replace(
        on_verdict,
        ignored_devices=on_devices.ignored,
        notices=notices,
        weight_notices=weight_notices,
    )
