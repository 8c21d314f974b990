"""Translate the byte counts of version 0.4.0, which had no ledger."""

import json
from collections.abc import Mapping
from typing import Any

from msgspec.structs import replace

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


def current_summary(table: Mapping[str, Any]) -> Summary:
    """Parse summary.json, and derive its key "traffic" if it has none."""
    if "traffic" not in table and "bytes" in table:
        table = {**table, "traffic": to_json_values(_earlier_traffic(table))}
    return Summary.from_json(table)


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


def first_record(record: RoundRecord, saved: Mapping[str, Any]) -> RoundRecord:
    """Count round 0 as setup if it has sent the first model, but its record has no purposes."""
    downlink = saved.get("downlink", {})
    is_incremental = downlink.get("delta") or downlink.get("bits")
    if record.purposes or not is_incremental:
        return record
    return replace(record, purposes={Purpose.SETUP: record.accounts[Purpose.ROUNDS]})


def current_totals(text: str) -> str:
    """Return the JSON totals of a checkpoint with the keys of this version."""
    table = json.loads(text)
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
