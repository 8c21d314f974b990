"""Warnings about the results of audits, and about the server's ability to audit."""

from collections.abc import Iterator

from comlad.config.arguments import format_ids
from comlad.errors import Notice
from comlad.rounds.device_settings import Devices
from comlad_server.audit.confirmation import describe_miscomputations
from comlad_server.training.progress.result import SessionResult


def audit_warnings(result: SessionResult) -> Iterator[Notice]:
    """The warnings of an audited run, including the incidents that its log has already shown."""
    findings = result.hook_findings
    if findings.miscomputations:
        yield describe_miscomputations(findings.miscomputations)
    yield from _excess_ban_warnings(findings.caught, result.review.devices)


def _excess_ban_warnings(caught: tuple[int, ...], devices: Devices) -> list[Notice]:
    """Warn if audits have caught more than f devices, but too few to stop the run.

    Warns:
        audit-caught-more-than-f: More devices failed audits than `devices.tolerate` assumes. Either
            that number is too low, or the server is faulty.
            Fix: Repeat the run with the server on a different machine. If it bans the same devices,
            raise `devices.tolerate`.
    """
    if len(caught) <= devices.tolerated:
        return []
    return [
        Notice(
            "audit-caught-more-than-f",
            f"audits caught more devices than f = {devices.tolerated}: {format_ids(caught)}; to "
            "rule out a faulty server, repeat the run on a different machine",
            devices=caught,
        )
    ]
