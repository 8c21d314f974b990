"""Experiments without `problem.initial`, and the folders in which their scripts save files."""

import json
import shutil
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import load_file
from support.cluster import devices, run_comlad, serving, summary_in

import comlad
from comlad.errors import ComladError, ConfigError
from comlad.experiment.files import read_experiment_file
from comlad_cli.compose import setup
from comlad_cli.compose.volumes import Volumes
from comlad_cli.main import main
from comlad_cli.study.script_models import ScriptModels, UnseededScriptError

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("no_figures")]

# Every round adds 1 to each weight. "random" is not seeded, like a new head on a pretrained body.
SCRIPT = """
import os
from pathlib import Path

import numpy as np

import comlad

with open("starts.txt", "a") as starts:
    starts.write(os.environ["COMLAD_DEVICE"])
model = {"pretrained": np.loadtxt("pretrained.txt"), "random": np.random.default_rng().random(2)}
with comlad.join(model) as run:
    for round in run:
        with (run.directory / "rounds.txt").open("a") as file:
            file.write(f"{run.device}:{round.number} ")
        for weights in model.values():
            weights += 1
        round.report({"first": model["pretrained"][0], "random": model["random"][0]})
        round.send(samples=1)
"""
SEEDED_SCRIPT = SCRIPT.replace("default_rng()", "default_rng(0)")
LATE_FROZEN_SCRIPT = """
import torch

import comlad

model = torch.nn.LayerNorm(2)
model.bias.requires_grad = False
for round in comlad.join(model):
    model.weight.data += 1
    round.send(samples=1)
    model.bias.data += 1
"""
EXPERIMENT = """
name = "tuning"
rounds = 2
preset = "fedavg"
problem = { kind = "script" }
devices = { count = 1, command = ["python", "train.py"] }
"""
STUDY = """
seeds = 1
experiment = { from = "experiment.toml" }
axis.precision = { single = { compressor.dtype = "float32" }, double = {} }
"""


@pytest.fixture(autouse=True)
def _in_a_project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(SCRIPT)
    Path("experiment.toml").write_text(EXPERIMENT)
    pretrain(10)


def pretrain(value: float) -> None:
    np.savetxt("pretrained.txt", [value, value])


def use_two_devices() -> None:
    Path("experiment.toml").write_text(EXPERIMENT.replace("count = 1", "count = 2"))


def run(*options: str, out: str = "out") -> None:
    main(["run", "experiment.toml", "--engine=inprocess", f"--out={out}", *options])


def weight_in(file: str) -> float:
    return float(load_file(file)["pretrained"][0])


def test_a_resume_keeps_the_model_that_the_script_had_at_the_start() -> None:
    run()
    pretrain(100)

    run("--resume", "--set=rounds=3")

    (folder,) = summary_in(Path("out"))["device_directories"].values()
    assert weight_in("out/initial.safetensors") == 10
    assert weight_in("out/model.safetensors") == 10 + 3
    assert Path(folder, "rounds.txt").read_text() == "0:0 0:1 0:2 "


@pytest.mark.long
def test_a_resume_keeps_the_model_and_the_folders_but_a_new_run_does_not(
    capsys: pytest.CaptureFixture[str],
) -> None:
    use_two_devices()
    run("--engine=processes")

    first = summary_in(Path("out"))["device_directories"]
    printed = capsys.readouterr().out
    assert f"files     {first['0']} and 1 more" in printed

    pretrain(100)
    Path("starts.txt").unlink()

    run("--engine=processes", "--resume", "--set=rounds=3")

    assert sorted(Path("starts.txt").read_text()) == ["0", "1"]  # only as devices
    assert weight_in("out/initial.safetensors") == 10
    assert weight_in("out/model.safetensors") == 10 + 3
    assert summary_in(Path("out"))["device_directories"] == first
    assert Path(first["1"], "rounds.txt").read_text() == "1:0 1:1 1:2 "

    run("--engine=processes", "--overwrite", "--set=devices.count=1")

    second = summary_in(Path("out"))["device_directories"]
    assert weight_in("out/initial.safetensors") == 100
    assert weight_in("out/model.safetensors") == 100 + 2
    assert Path(second["0"], "rounds.txt").read_text() == "0:0 0:1 "
    assert Path(first["0"], "rounds.txt").exists()


@pytest.mark.long
def test_a_moved_run_can_be_resumed_replayed_and_repeated() -> None:
    run()
    shutil.move("out", "moved")
    pretrain(100)

    run("--resume", "--set=rounds=3", out="moved")
    main(["report", "moved", "--replay"])
    run("--set=rounds=3", "--replay=moved/rounds.jsonl", out="replayed")
    comlad.run("moved/resolved.toml", out="repeated", progress=False)

    original = summary_in(Path("moved"))
    assert json.loads(Path("moved/report.json").read_text())["replay"]["equal"]
    for name in ("replayed", "repeated"):
        assert summary_in(Path(name))["model_sha256"] == original["model_sha256"]
    assert Path(original["device_directories"]["0"], "rounds.txt").read_text() == "0:0 0:1 0:2 "


@pytest.mark.long
def test_a_resume_without_the_kept_model_is_refused() -> None:
    run()
    Path("out/initial.safetensors").unlink()

    with pytest.raises(ConfigError, match="cannot be resumed without its initial model"):
        comlad.run("experiment.toml", {"rounds": 3}, out="out", resume=True)
    with pytest.raises(ConfigError, match=r"initial\.safetensors does not exist; restore it"):
        comlad.run("out/resolved.toml")

    assert not Path("out/initial.safetensors").exists()


@pytest.mark.long
def test_a_run_that_failed_before_its_first_round_keeps_no_stale_model() -> None:
    use_two_devices()
    fails_on_one_device = SCRIPT.replace(
        "with comlad", "assert not int(os.environ['COMLAD_DEVICE'])\nwith comlad"
    )
    Path("train.py").write_text(fails_on_one_device)
    assert run_comlad("run", "experiment.toml", "--out=out", "--resume").returncode == 1
    assert weight_in("out/initial.safetensors") == 10
    Path("train.py").write_text(SCRIPT)
    pretrain(100)

    run("--resume")

    assert weight_in("out/model.safetensors") == 100 + 2


@pytest.mark.long
def test_a_refused_run_leaves_the_kept_model_alone() -> None:
    run()
    pretrain(100)

    with pytest.raises(ConfigError, match="already contains results"):
        comlad.run("experiment.toml", out="out")

    assert weight_in("out/initial.safetensors") == 10


@pytest.mark.long
def test_a_file_of_the_user_is_neither_used_nor_lost() -> None:
    Path("out").mkdir()
    Path("out/initial.safetensors").write_text("mine")

    run()

    assert weight_in("out/model.safetensors") == 10 + 2
    assert Path("out/initial.safetensors.orig-1").read_text() == "mine"


@pytest.mark.long
def test_the_model_never_comes_from_the_script_of_an_attacker() -> None:
    attack = ["devices.count=3", "devices.byzantine=[0]", "attack.kind=sign-flip", "rounds=1"]
    attack.append("aggregator.kind=median")

    run(*(f"--set={setting}" for setting in attack))

    assert Path("starts.txt").read_text()[0] == "1"  # the first honest device


def test_a_script_that_cannot_run_here_shows_its_error_and_writes_nothing() -> None:
    Path("pretrained.txt").unlink()

    with pytest.raises(ComladError, match=r"(?s)set problem\.initial.*pretrained\.txt not found"):
        comlad.run("experiment.toml", out="out")

    assert not Path("out").exists()


@pytest.mark.long
def test_a_server_that_is_started_by_hand_says_how_to_get_the_file(tmp_path: Path) -> None:
    tables: dict[str, Any] = {"name": "tuning", "rounds": 2, "preset": "fedavg"}
    tables |= {"devices": {"count": 1}, "problem": {"kind": "script"}}
    with serving(tables, tmp_path) as server:
        status, errors = server.end()
    assert status == 2
    assert 'comlad.save_initial(model, "initial.safetensors"), and set problem.initial' in errors

    comlad.save_initial({"pretrained": np.ones(2), "random": np.ones(2)}, "initial.safetensors")
    tables["problem"]["initial"] = "initial.safetensors"
    command = ["env", "COMLAD_DEVICE=0", sys.executable, "train.py"]
    script = ["--state=state", "--device=0", "--", *command]
    with serving(tables, tmp_path) as server, devices(server.address, None, options=script):
        run_id = server.finish()["run_id"]

    assert weight_in("out/model.safetensors") == 1 + 2
    assert Path(f"state/files/{run_id[:12]}/device-0/rounds.txt").read_text() == "0:0 0:1 "


@pytest.mark.long
def test_a_check_gives_the_script_a_folder_that_it_deletes() -> None:
    main(["check", "--experiment=experiment.toml"])

    assert not list(Path().rglob("rounds.txt"))


@pytest.mark.long
def test_a_study_shares_one_model_and_takes_it_again_only_if_it_has_changed() -> None:
    Path("train.py").write_text(SEEDED_SCRIPT)
    Path("study.toml").write_text(STUDY)

    def study() -> dict[str, set[float]]:
        main(["study", "study.toml", "--out=study", "--jobs=1"])
        runs = json.loads(Path("study/results.json").read_text())["runs"]
        assert all(list(Path(run["files"]).glob("*/device-0/rounds.txt")) for run in runs)
        names = ("first", "random")
        return {name: {run["metrics"][f"site_local/{name}"][-1] for run in runs} for name in names}

    first = study()
    Path("starts.txt").unlink()
    repeated = study()
    starts = Path("starts.txt").read_text()
    pretrain(100)
    changed = study()

    assert first["first"] == {10 + 2}
    assert len(first["random"]) == 1
    assert repeated == first
    assert starts == "0"  # only to compare its model
    assert changed["first"] == {100 + 2}
    assert len(list(Path("study").rglob("device-0/rounds.txt"))) == 2 * 2  # models × variants


def write_two_scripts(first: str, second: str) -> list[str]:
    """Write an experiment for each script, and return the names of their files."""
    for name, code in (("first", first), ("second", second)):
        Path(f"{name}.py").write_text(code)
        text = EXPERIMENT.replace("train.py", f"{name}.py").replace("tuning", name)
        Path(f"{name}.toml").write_text(text)
    return ["first.toml", "second.toml"]


def study_of_two_scripts(**changes: Any) -> dict[str, Any]:
    axis = {
        name: {"devices": {"command": ["python", f"{name}.py"]}} for name in ("first", "second")
    }
    return {"seeds": 1, "experiment": {"from": "first.toml", **changes}, "axis": {"script": axis}}


@pytest.mark.parametrize(
    ("scripts", "unseeded"),
    [((SCRIPT, SEEDED_SCRIPT), "first"), ((SEEDED_SCRIPT, SCRIPT), "second")],
    ids=["first", "second"],
)
def test_a_study_refuses_an_unseeded_script_before_any_run(
    scripts: tuple[str, str], unseeded: str
) -> None:
    write_two_scripts(*scripts)

    with pytest.raises(ConfigError, match=rf"`python {unseeded}.py` .* torch\.manual_seed"):
        comlad.study(study_of_two_scripts(), out="study")

    assert not list(Path("study").rglob("*.json"))


@pytest.mark.long
@pytest.mark.parametrize("fix", ["seed", "initial"])
def test_both_fixes_for_an_unseeded_script_tie_its_rows(fix: str) -> None:
    code = SEEDED_SCRIPT if fix == "seed" else SCRIPT
    write_two_scripts(code, code)
    comlad.save_initial({"pretrained": np.ones(2), "random": np.ones(2)}, "initial.safetensors")
    problem = {"initial": "initial.safetensors"} if fix == "initial" else {}

    comlad.study(study_of_two_scripts(problem=problem), out="study", jobs=1)

    first, second = json.loads(Path("study/results.json").read_text())["runs"]
    assert first["failure"] is None
    assert first["model_sha256"] == second["model_sha256"]


@pytest.mark.long
def test_a_bandwidth_measurement_refuses_to_compare_two_random_models(
    capsys: pytest.CaptureFixture[str],
) -> None:
    files = write_two_scripts(SCRIPT, SCRIPT)

    with pytest.raises(SystemExit):
        main(["bandwidth", *files, "--loopback"])

    assert "`python second.py` builds a different initial model" in capsys.readouterr().err


@pytest.mark.long
def test_a_bandwidth_measurement_keeps_the_files_of_its_scripts() -> None:
    main(["bandwidth", "experiment.toml", "--loopback", "--out=measured"])

    (file,) = Path("measured").rglob("device-0/rounds.txt")
    assert file.read_text() == "0:0 0:1 "


@pytest.mark.long
def test_kubernetes_keeps_a_model_that_is_too_large_for_its_manifests(
    capsys: pytest.CaptureFixture[str],
) -> None:
    Path("train.py").write_text(SCRIPT.replace("random(2)", "random(200_000)"))
    command = ["kubernetes", "--experiment=experiment.toml", "--out=manifests"]

    with pytest.raises(SystemExit):
        main(command)
    assert "manifests/initial.safetensors does not fit" in capsys.readouterr().err
    main([*command, "--set=problem.initial=/data/initial.safetensors"])  # as the error says

    assert weight_in("manifests/initial.safetensors") == 10


@pytest.mark.long
def test_compose_takes_the_model_in_a_mirror_and_keeps_it_for_a_resume(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    use_two_devices()
    volumes = Volumes(tmp_path)
    for directory in (volumes.experiment, volumes.results, volumes.keys):
        directory.mkdir()
    for name in ("train.py", "experiment.toml", "pretrained.txt"):
        shutil.copy(name, volumes.experiment)
    # These steps need the image and root.
    monkeypatch.setattr(setup, "share_metrics_settings", lambda volumes: None)
    monkeypatch.setattr(setup, "run_comlad", lambda *arguments: None)

    setup.set_up(volumes, {}, "2")
    assert not (volumes.experiment / "starts.txt").exists()
    comlad.run(volumes.experiment / "experiment.toml", out=volumes.results, progress=False)
    (volumes.results / "summary.json").unlink()  # as after a crash
    np.savetxt(volumes.experiment / "pretrained.txt", [100, 100])
    setup.set_up(volumes, {}, "2")

    kept = (volumes.results / "initial.safetensors").read_bytes()
    assert (volumes.plan / "initial.safetensors").read_bytes() == kept
    assert weight_in("plan/initial.safetensors") == 10


def insert_before(anchor: str, lines: str) -> None:
    Path("train.py").write_text(SCRIPT.replace(anchor, f"{lines}\n{anchor}"))


@pytest.mark.long
def test_an_inspection_does_not_trigger_a_handler_that_saves_on_preemption() -> None:
    handler = 'signal.signal(signal.SIGTERM, lambda *_: Path("last.pt").write_text("untrained"))'
    insert_before("with comlad.join", f"import signal\n{handler}")

    run()
    main(["check", "--experiment=experiment.toml"])
    insert_before("    for round", f"    import signal\n    {handler}")
    main(["check", "--experiment=experiment.toml"])

    assert not Path("last.pt").exists()


@pytest.mark.long
def test_weights_that_are_loaded_after_the_join_are_refused() -> None:
    lines = '    (run.directory / "log").touch()\n    model["pretrained"][:] = 50'
    insert_before("    for round", lines)

    # The second start has files, but no checkpoint. The third would score the wrong model.
    for options in ([], ["--resume"], ["--set=rounds=0", "--out=scores"]):
        done = run_comlad("run", "experiment.toml", *options, cwd=Path.cwd())

        assert done.returncode == 1
        assert "changed 'pretrained' between comlad.join and its loop" in done.stderr


@pytest.mark.long
@pytest.mark.parametrize("crash_round", [0, 2])
def test_a_restarted_script_may_load_its_checkpoint_after_the_join(crash_round: int) -> None:
    insert_before("        round.send", f"        assert round.number < {crash_round}")
    with pytest.raises(SystemExit):
        run("--set=rounds=3", "--checkpoint-every=1")
    if crash_round > 0:  # the checkpoint need not be in run.directory then
        shutil.rmtree("out/files")
    insert_before("    for round", '    model["pretrained"][:] = 50')

    run("--set=rounds=3", "--resume")

    assert weight_in("out/model.safetensors") == 10 + 3


@pytest.mark.long
@pytest.mark.torch
def test_a_frozen_tensor_that_changes_after_the_last_update_is_named() -> None:
    Path("train.py").write_text(LATE_FROZEN_SCRIPT)

    done = run_comlad("run", "experiment.toml", "--set=rounds=1", cwd=Path.cwd())

    assert done.returncode == 0
    assert "has changed 'bias', but frozen tensors" in done.stderr


@pytest.mark.long
def test_a_corrected_script_is_no_longer_refused_after_a_restart() -> None:
    late_load = '    model["pretrained"][:] = 50'
    insert_before("    for round", late_load)
    with pytest.raises(SystemExit):
        run()
    Path("train.py").write_text(SCRIPT)
    run("--resume")
    insert_before("    for round", late_load)  # this now stands for a checkpoint

    run("--resume", "--set=rounds=3")

    assert weight_in("out/model.safetensors") == 10 + 3


@pytest.mark.long
def test_a_study_notices_that_pretrained_values_have_become_random(tmp_path: Path) -> None:
    load = 'np.loadtxt("pretrained.txt")'
    optional_load = f'{load} if os.path.exists("pretrained.txt") else np.random.rand(2)'
    Path("train.py").write_text(SEEDED_SCRIPT.replace(load, optional_load))
    experiment = read_experiment_file(Path("experiment.toml"))
    ScriptModels(tmp_path).file_for(experiment)
    Path("pretrained.txt").unlink()

    with pytest.raises(UnseededScriptError):
        ScriptModels(tmp_path).file_for(experiment)
