"""Translate the records of earlier versions.

Version 0.3.0 had asynchronous rounds and built-in privacy. Version 0.4.0 had no ledger.
"""

import dataclasses
import json
from collections.abc import Mapping
from typing import Any

from msgspec.structs import replace

from comlad.config import read_fields, was_asynchronous, with_current_names
from comlad.errors import Notice
from comlad.rounds import Devices
from comlad_server.ledger import (
    Account,
    Accounts,
    ByteCount,
    Layer,
    Purpose,
    TrafficSummary,
    add_accounts,
    total_of,
)
from comlad_server.records._json import from_json_values, to_json_values
from comlad_server.records._round_record import RoundRecord
from comlad_server.records._summary import Summary

# Checkpoints have these totals of asynchronous rounds even if their run was synchronous.
_REMOVED_TOTALS = ("pending", "warm_up")


def current_summary(table: Mapping[str, Any]) -> Summary:
    """Parse summary.json. Each removed feature that the run has used gets a warning."""
    if "traffic" not in table and "bytes" in table:
        table = {**table, "traffic": to_json_values(_earlier_traffic(table))}
    summary = Summary.from_json(table)
    notices = list(summary.notices)
    if was_asynchronous(summary.experiment):
        limit = summary.experiment["devices"]["max_staleness"]
        text = (
            f"this run had asynchronous rounds (max_staleness = {limit}), which were removed after "
            "version 0.3.0; reports do not show the staleness or the reuse of its updates"
        )
        notices.append(Notice("was-asynchronous", text))
    if "privacy" in table:
        privacy = table["privacy"]
        text = (
            "this run had built-in differential privacy, which was removed after version 0.3.0; "
            f"it recorded epsilon = {privacy['epsilon']:g} and delta = {privacy['delta']:g}"
        )
        if privacy["mode"] != "protected":
            text += ", but the noise was simulated and protects nobody"
        notices.append(Notice("was-private", text))

    return replace(
        summary,
        experiment=with_current_names(summary.experiment),
        notices=tuple(notices),
        warnings=tuple(notice.text for notice in notices),
    )


def _earlier_traffic(summary: Mapping[str, Any]) -> TrafficSummary:
    rounds = from_json_values(summary, Account)  # it includes the unfinished rounds
    setup = earlier_unrecorded({"setup": summary.get("setup", {})})
    purposes = add_accounts({Purpose.ROUNDS: rounds}, setup)
    return TrafficSummary(total_of(purposes, devices=0), purposes)


def earlier_unrecorded(table: Mapping[str, Any]) -> Accounts:
    """Translate the keys "setup" and "unfinished". The setup was not counted by device."""
    count = ByteCount(0)
    setup = table.get("setup", {})
    for layer in (Layer.TCP, Layer.LINK):
        up = setup.get("up", {}).get(layer.name.lower()) or 0
        down = setup.get("down", {}).get(layer.name.lower()) or 0
        count.add_measured(layer, (), up, down, Purpose.SETUP)

    accounts = dict(count.accounts())
    if "unfinished" in table:
        accounts[Purpose.RECOVERY] = from_json_values(table["unfinished"], Account)
    return accounts


def saved_devices(saved: Mapping[str, Any]) -> Devices:
    """Parse only [devices] of saved tables, for a report. Other tables may require PyTorch."""
    table = dict(saved["devices"])
    table.pop("max_staleness", None)
    trusted = saved.get("aggregator", {}).get("trusted")
    return dataclasses.replace(read_fields(Devices, table), trusted=trusted)


def first_record(record: RoundRecord, saved: Mapping[str, Any]) -> RoundRecord:
    """Count round 0 as setup if it has sent the first model, but its record has no purposes."""
    downlink = saved.get("downlink", {})
    is_incremental = downlink.get("delta") or downlink.get("bits")
    if record.purposes or not is_incremental:
        return record
    return replace(record, purposes={Purpose.SETUP: record.accounts[Purpose.ROUNDS]})


def asynchronous_record(record: RoundRecord, line: bytes) -> RoundRecord:
    """Leave out the devices that were still computing, so that they do not count as accepted.

    Args:
        record: The record of an asynchronous round.
        line: The line of rounds.jsonl from which it was read.
    """
    participation = record.participation
    arrived = {int(device) for device in json.loads(line).get("arrived", ())}
    participants = arrived.union(participation.missing, participation.rejected)
    participation = replace(participation, participants=tuple(sorted(participants)))
    return replace(record, participation=participation)


def current_totals(text: str) -> str:
    """Return the JSON totals of a checkpoint with the keys of this version."""
    table = json.loads(text)
    for key in _REMOVED_TOTALS:
        table.pop(key, None)

    # Up to version 0.3.0, only the loss had a range. The others start from the last evaluation.
    if loss_range := table.pop("loss_range", None):
        latest = table.get("metrics", {})
        ranges = {name: [value, value] for name, value in latest.items() if value is not None}
        table["metric_ranges"] = ranges | {"loss": loss_range}

    if "device_bytes" in table:
        rounds = {
            "bytes": table.pop("bytes"),
            "devices": table.pop("device_bytes"),
            "streams": list(table.pop("streams").values()),
        }
        table["ledger"] = {
            "devices": table["devices"],
            "recorded": {Purpose.ROUNDS: rounds},
            "framing": table.pop("framing"),
        }
    return json.dumps(table)
