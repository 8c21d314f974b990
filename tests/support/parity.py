"""Compare a networked run with the in-process run of the same experiment."""

import json
from pathlib import Path
from typing import Any

from comlad.experiment.toml_tables import read_experiment
from comlad_cli.engines.replay import replay_run
from comlad_cli.engines.run import RunSettings, run_inprocess
from comlad_server.monitoring.advice.before import before_run
from comlad_server.records.reader import RunReader
from comlad_server.records.round_record import read_participation
from comlad_server.setup.prepare import prepare
from comlad_server.setup.prepared import PreparedRun
from comlad_server.storage.result_files import ResultFiles
from support.loopback import run_on_loopback

__all__ = ["assert_same_run", "compare_engines", "replay", "run_simulated"]

# The keys in the results that depend on the connections or on time.
_NETWORK_KEYS = {
    *("engine", "overhead", "transport", "tcp", "link", "joined"),
    *("seconds", "wall_seconds", "run_id", "phases", "framing", "utilization"),
    "absent_at_end",
    "influence_sample",  # a server draws these rounds in secret
    "build",  # names PyTorch if an earlier test of this process has imported it
}


def compare_engines(prepared: PreparedRun, directory: Path, per_process: int) -> dict[str, Any]:
    """Run an experiment over loopback and in process, and return the summary if they agree."""
    networked = run_on_loopback(prepared, directory / "networked", per_process)
    run_simulated(prepared, directory / "simulated", per_process)
    assert_same_run(directory / "networked", directory / "simulated")
    return networked


def run_simulated(prepared: PreparedRun, out: Path, per_process: int = 1) -> dict[str, Any]:
    """Run an experiment in this process, and return its summary."""
    with ResultFiles(out, prepared, overwrite=True) as results:
        settings = RunSettings(per_process=per_process)
        summary = run_inprocess(prepared, results, settings, start_notices=before_run(prepared))
    return summary.to_json()


def assert_same_run(networked: Path, simulated: Path) -> None:
    """Assert that two result directories have the same model, records and message bytes."""
    records = b"".join((out / "rounds.jsonl").read_bytes() for out in (networked, simulated))
    # Above 4,096 parameters of four bytes, a server measures the influence in secret columns.
    samples_columns = any(model.stat().st_size > 4 * 4096 for model in networked.glob("model.*"))
    for file in ("summary.json", "rounds.jsonl"):
        ours, theirs = (_comparable_lines(out / file) for out in (networked, simulated))
        if file == "rounds.jsonl" and samples_columns:
            for record in (*ours, *theirs):
                record.get("replies", {}).pop("influence", None)
        if file == "summary.json" and (samples_columns or b'"influence_sample"' in records):
            _remove_estimated_influence(ours[0])
            _remove_estimated_influence(theirs[0])
        if file == "summary.json" and "wait_budget" not in theirs[0]["experiment"]["devices"]:
            # Only a server for remote devices fills in one of the two defaults.
            assert ours[0]["experiment"]["devices"].pop("wait_budget", None) in (None, 1, 9)
        assert ours == theirs


def replay(tables: dict[str, Any], out: Path, rounds: int) -> str:
    """Digest of the model of an in-process run with the participation of the run in `out`."""
    prepared = prepare(read_experiment(tables | {"rounds": rounds}))
    with (out / "rounds.jsonl").open() as lines:
        participation = read_participation(lines, prepared.experiment.devices.count, rounds)
    with ResultFiles(out.parent / "replayed", prepared, overwrite=True) as results:
        settings = RunSettings(participation=participation)
        model: str = run_inprocess(prepared, results, settings).to_json()["model_sha256"]
    return model


def _comparable_lines(file: Path) -> list[Any]:
    text = file.read_text("utf-8")
    documents = text.splitlines() if file.suffix == ".jsonl" else [text]
    comparable = [_without_network_keys(json.loads(document)) for document in documents]
    for document in comparable:
        if not document.get("replies"):  # a decoded round records only their timing
            document.pop("replies", None)
        _remove_tcp_only_entries(document)
    return comparable


def _remove_estimated_influence(summary: dict[str, Any]) -> None:
    """Remove the results of the secret rounds and columns."""
    for row in summary["site_table"]:
        row.pop("influence", None)
        row.pop("is_ignored", None)

    notices = summary.get("notices", [])
    summary["notices"] = [notice for notice in notices if notice["code"] != "devices-ignored"]
    summary["warnings"] = [notice["text"] for notice in summary["notices"]]


def _remove_tcp_only_entries(document: dict[str, Any]) -> None:
    """Remove the purposes and streams without message bytes, such as those of handshakes."""
    traffic = document.get("traffic", document)  # a round has its purposes at the top level
    purposes = traffic.get("purposes", {})
    for purpose, account in list(purposes.items()):
        if not _has_bytes(account["bytes"]):
            del purposes[purpose]
            traffic.get("per_device", {}).pop(purpose, None)
    if document.get("purposes", {}).keys() <= {"rounds"}:  # a round then omits the key
        document.pop("purposes", None)

    for account in (document, traffic.get("total", {}), *purposes.values()):
        account["streams"] = [each for each in account.get("streams", ()) if _has_bytes(each)]


def _has_bytes(counts: dict[str, Any]) -> bool:
    return any(counts["up"].values()) or any(counts["down"].values())


def _without_network_keys(value: Any) -> Any:
    if isinstance(value, list):
        return [_without_network_keys(each) for each in value]
    if isinstance(value, dict):
        kept = value.keys() - _NETWORK_KEYS
        return {key: _without_network_keys(each) for key, each in value.items() if key in kept}
    return value


def is_replayed(out: Path) -> bool:
    """Return True if `comlad report --replay` reproduces the model of a run."""
    run = RunReader(out)
    list(run.read())
    return replay_run(run).is_exact
