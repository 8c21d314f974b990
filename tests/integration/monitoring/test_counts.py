"""Accepted, missing, rejected and stray replies have the same counts wherever a run is shown."""

import json
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch
from urllib.request import urlopen

import pytest
from support.cluster import SMALL, Server, read_rounds, serving, summary_in, wait_until
from support.reply_samples import reply_to
from support.run_events import scraped
from support.samples import payloads_for
from support.scripts.stranger import Stranger
from support.summaries import purpose_bytes, total_bytes

from comlad.experiment.toml_tables import read_experiment
from comlad.v1.training_pb2 import TrainRequest
from comlad_cli.commands.track import track_run
from comlad_cli.main import main as comlad
from comlad_cli.results import load_results
from comlad_server.records.device_record import FAULTS
from comlad_server.setup.prepare import prepare
from comlad_server.training.session import Session

pytestmark = pytest.mark.integration

TABLES = SMALL | {"devices": {"count": 4, "quorum": 2, "deadline_s": 0.2}}
# Three rounds of an honest device, one that sends twice, a late one, and one without a vector.
EXPECTED = {
    "accepted": [3, 3, 0, 0],
    "missing": [0, 0, 3, 0],
    "rejected": [0, 0, 0, 3],
    "stray": [0, 3, 6, 0],
}


@pytest.mark.long
def test_a_resumed_run_has_the_same_counts_everywhere(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def printed(*words: object) -> Any:
        comlad([*map(str, words), "--json"])
        return json.loads(capsys.readouterr().out)

    options = "--resume", "--metrics", "127.0.0.1:0", "--dashboard", "127.0.0.1:0", "--table", 3600
    unfinished = []  # each server is stopped during a round
    for rounds in (2, 1):
        with serving(TABLES, tmp_path, *options) as server:
            play(server, rounds)
            status_now = partial(printed, "watch", server.address, "--once")
            wait_until(lambda: status_now()["state"] == "waiting", "no device")  # noqa: B023
            watched, live_dashboard = simultaneous_statuses(server, status_now)
            metrics = scraped(server.events()[1]["address"])
            server.process.terminate()
            _, log = server.end()
        unfinished.append(purpose_bytes(summary_in(server.out), "recovery")["down"]["message"])

    summary = summary_in(server.out)
    lines = read_rounds(server.out)
    report = printed("report", server.out)
    views = (
        (server.out / "dashboard.html").read_text().partition('id="views">')[2].partition("<")[0]
    )
    statuses = watched, live_dashboard, json.loads(views)[0]["status"]
    with patch("comlad_cli.commands.track.open_tracker") as tracker:
        tracker().__enter__.return_value = "", tracker().log
        track_run(server.out, "mlflow", lambda _: True)
    *logged, _traffic = [call.args[1] for call in tracker().log.call_args_list]
    for kind, counts in EXPECTED.items():
        for devices in (report["by_device"], *(status["devices"] for status in statuses)):
            assert [device[kind] for device in devices] == counts
        assert load_results(server.out)[kind].sum() == sum(counts)
        assert sum(values[f"replies/{kind}"] for values in logged) == sum(counts)
    for kind in FAULTS:
        found = {each["faults"][kind] for each in (summary, report, *statuses)}
        found |= {metrics["comlad_faults_total", kind], sum(len(line[kind]) for line in lines)}
        assert found == {sum(EXPECTED[kind])}
        assert [summary["faults"]["by_device"][i][kind] for i in "123"] == EXPECTED[kind][1:]
    assert [metrics["comlad_participation_total", i] for i in "0123"] == EXPECTED["accepted"]
    assert (summary["accepted"], summary["rounds"], metrics["comlad_rounds_total",]) == (6, 3, 3)
    for text in (log, (server.out / "report.txt").read_text()):
        assert " all 6 3 3 9 " in " ".join(text.split())
    assert (log.count("rejected reply of"), log.count("stray reply of")) == (1, 2)
    assert statuses[-1]["bytes"] == total_bytes(report) == total_bytes(summary)
    # The live statuses do not have the open round yet.
    in_open_round = total_bytes(summary)["down"]["message"] - watched["bytes"]["down"]["message"]
    assert in_open_round == unfinished[1] - unfinished[0] > 0
    assert metrics["comlad_bytes_total", "up", "message"] == total_bytes(summary)["up"]["message"]
    assert watched["loss"] == metrics["comlad_loss",] == summary["loss"]["final"]


def simultaneous_statuses(server: Server, watch: Callable[[], Any]) -> list[Any]:
    """Wait until a watcher and the dashboard show the same bytes, and return their statuses.

    The last bytes of a closed connection may be counted between the two requests.
    """
    statuses: list[Any] = []

    def agree() -> bool:
        with urlopen(f"{server.events()[2]['url']}runs/out") as response:
            statuses[:] = watch(), json.load(response)["status"]
        return bool(statuses[0]["bytes"] == statuses[1]["bytes"])

    wait_until(agree, "equal bytes in the watcher and the dashboard")
    return statuses


def play(server: Server, rounds: int) -> None:
    """Reply as the four devices. The honest one is the last, and no round closes without it."""
    prepared = prepare(read_experiment(TABLES))
    plan = Session(prepared).open_round().plan
    valid = TrainRequest.FromString(reply_to(plan, [payloads_for(prepared, plan)[0]]))
    valid.reply.round = 99  # for the late device: there is no round before the first
    with ExitStack() as stack:
        devices = [stack.enter_context(Stranger(server.address, [i])) for i in range(4)]
        for _ in range(rounds):
            earlier = valid.SerializeToString()
            asked, *_others = (read(device, "round") for device in devices)
            valid.reply.round = asked.round
            valid.reply.plan_id = asked.plan_id
            empty = TrainRequest()
            empty.reply.round = asked.round
            empty.reply.plan_id = asked.plan_id
            empty.reply.parts.add()
            devices[1].send(valid)
            for device, message in ((1, valid), (2, earlier), (2, earlier), (3, empty)):
                devices[device].send(message)
                read(devices[device], "rejection")
            devices[0].send(valid)
        read(devices[0], "round")


def read(device: Stranger, event: str) -> Any:
    return next(getattr(each, event) for each in iter(device.read, None) if each.HasField(event))
