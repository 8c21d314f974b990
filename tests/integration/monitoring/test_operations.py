"""Health checks, reflection, metrics, `comlad watch` and JSON logs of a server."""

import json
import subprocess
from collections import Counter
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grpc
import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc
from support.cluster import PATIENCE_S, SMALL, comlad, devices, running, serving
from support.loopback import loopback_server
from support.summaries import total_bytes
from support.viewing import watch

from comlad_cli.commands.watch import WatchError

pytestmark = [pytest.mark.central, pytest.mark.integration]

TRAINING = "comlad.v1.TrainingService"
WATCH = "comlad.v1.WatchService"


@dataclass(frozen=True)
class Observed:
    """Answers and logs of a server, from before its first round to its end."""

    health: list[int]  # of the server, of both services, and then every change of the first
    services: set[str]
    described: list[bytes]
    states: list[dict[str, Any]]
    watch_status: int
    summary: dict[str, Any]
    log: list[dict[str, Any]]
    device_log: list[dict[str, Any]]
    address: str


@pytest.fixture(scope="module")
def observed(tmp_path_factory: pytest.TempPathFactory) -> Observed:
    options = ("--log-format", "json", "--log-level", "info")
    directory = tmp_path_factory.mktemp("observed")
    request = health_pb2.HealthCheckRequest
    with ExitStack() as stack:
        server = stack.enter_context(serving(SMALL, directory, *options, "--table", "3600"))
        watch = comlad("watch", server.address, "--json")
        watcher = stack.enter_context(running(watch, stdout=subprocess.PIPE))
        assert watcher.stdout is not None
        first = watcher.stdout.readline()
        channel = stack.enter_context(grpc.insecure_channel(server.address))
        health: Any = health_pb2_grpc.HealthStub(channel)
        checked = [health.Check(request(service=name)).status for name in ("", TRAINING, WATCH)]
        statuses = health.Watch(request(service=TRAINING))
        checked.append(next(statuses).status)
        services, described = reflected(channel)
        with devices(server.address, "0-3", options=options) as (process,):
            checked += [status.status for status in statuses]
            summary = server.finish()
            rest, _ = watcher.communicate(timeout=PATIENCE_S)
            _, device_log = process.communicate(timeout=PATIENCE_S)
        return Observed(
            checked,
            services,
            described,
            list(map(json.loads, [first, *rest.splitlines()])),
            watcher.returncode,
            summary,
            list(map(json.loads, server.end()[1].splitlines())),
            list(map(json.loads, device_log.splitlines())),
            server.address,
        )


def reflected(channel: grpc.Channel) -> tuple[set[str], list[bytes]]:
    """The services that reflection lists, and the files that describe ours."""
    ask = reflection_pb2.ServerReflectionRequest
    requests = [ask(list_services=""), *(ask(file_containing_symbol=s) for s in (TRAINING, WATCH))]
    reflection: Any = reflection_pb2_grpc.ServerReflectionStub(channel)
    listed, *found = reflection.ServerReflectionInfo(iter(requests))
    names = {service.name for service in listed.list_services_response.service}
    files = [answer.file_descriptor_response.file_descriptor_proto for answer in found]
    return names, [file for some in files for file in some]


@pytest.mark.long
def test_health_checks_answer_until_the_run_is_over(observed: Observed) -> None:
    up = health_pb2.HealthCheckResponse.SERVING
    down = health_pb2.HealthCheckResponse.NOT_SERVING

    assert observed.health == [up, up, up, up, down]


@pytest.mark.long
def test_reflection_describes_the_services(observed: Observed) -> None:
    files = [FileDescriptorProto.FromString(data) for data in observed.described]

    assert {TRAINING, WATCH, "grpc.health.v1.Health"} < observed.services
    assert {"comlad/v1/training.proto", "comlad/v1/watch.proto"} <= {file.name for file in files}


def test_watch_follows_a_run_to_its_end(observed: Observed) -> None:
    first = observed.states[0]
    last = observed.states[-1]

    assert observed.watch_status == 0
    assert (first["state"], first["closed_rounds"], first["loss"]) == ("waiting", 0, None)
    assert (last["state"], last["closed_rounds"]) == ("finished", SMALL["rounds"])
    assert last["loss"] == observed.summary["loss"]["final"]
    assert last["bytes"] == total_bytes(observed.summary)
    assert [device["accepted"] for device in last["devices"]] == [SMALL["rounds"]] * 4


def test_watch_fails_without_a_server(observed: Observed, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("comlad_cli.commands.watch._ONCE_TIMEOUT_S", 0.2)

    with pytest.raises(WatchError, match=observed.address):
        watch(observed.address, once=True)


def test_json_logs_have_the_events_of_a_run(observed: Observed) -> None:
    log = observed.log
    device_log = observed.device_log

    assert all({"time", "level", "logger", "message", "event"} <= set(line) for line in log)
    events = Counter(line["event"] for line in log)
    assert events["round"] == SMALL["rounds"]
    assert events["ready"] == events["finished"] == events["table"] == 1
    (ready,) = [line for line in log if line["event"] == "ready"]
    assert ready["devices"] == [0, 1, 2, 3]
    assert ready["peer"].startswith("ipv4:127.0.0.1:")
    assert [line["round"] for line in log if line["event"] == "round"] == list(range(10))
    assert device_log[-1]["rounds"] == 10


def test_only_a_watcher_s_key_allows_to_watch(
    tmp_path: Path, keys: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with loopback_server(SMALL, tmp_path, keys=keys) as server:
        watch(server.address, keys=keys, once=True)
        with pytest.raises(WatchError, match=r"PERMISSION_DENIED: .*device 3"):
            watch(server.address, keys=keys / "device-3", once=True)

    assert capsys.readouterr().out.startswith(
        "small: waiting for devices 0, 1, 2, 3, round 0 of 10;"
    )
