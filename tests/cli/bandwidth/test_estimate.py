"""`comlad bandwidth --parameters`: the estimate, its inputs and its errors."""

import json
import os
import shlex
import subprocess
import sys
import tracemalloc
from math import prod
from pathlib import Path
from typing import Any

import pytest
from support.document_text import code_blocks, read_page
from support.example_copies import EXAMPLES

import comlad
from comlad.config.overrides import parse_overrides
from comlad.errors import ConfigError
from comlad.experiment.presets import PRESETS
from comlad_cli.bandwidth.command import bandwidth
from comlad_cli.main import _parser, main

ITEM_BYTES = {"BF16": 2, "F16": 2, "F32": 4, "F64": 8, "I64": 8, "F8_E4M3": 1}


@pytest.fixture(autouse=True)
def _in_empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def estimate(arguments: str) -> str:
    options = vars(
        _parser().parse_args(["bandwidth", *shlex.split(arguments.replace(os.sep, "/"))])
    )
    del options["log_level"], options["command"]
    overrides = parse_overrides(options.pop("set"))
    return bandwidth(overrides=overrides, **options) or ""


def estimate_json(arguments: str) -> Any:
    return json.loads(estimate(f"{arguments} --json"))


def write_model(name: str, tensors: dict[str, tuple[str, list[int]]], **metadata: str) -> Path:
    """Write a sparse file with tensors of zeros, given their types and shapes."""
    header: dict[str, Any] = {"__metadata__": metadata}
    end = 0
    for tensor, (dtype, shape) in tensors.items():
        start = end
        end += ITEM_BYTES[dtype] * prod(shape)
        header[tensor] = {"dtype": dtype, "shape": shape, "data_offsets": [start, end]}

    text = json.dumps(header).encode()
    with Path(name).open("wb") as file:
        file.write(len(text).to_bytes(8, "little") + text)
        file.truncate(8 + len(text) + end)
    return Path(name)


@pytest.mark.parametrize("name", ["lad", "com-lad", "low-bandwidth"])
def test_agrees_with_a_run_of_an_experiment_file(name: str) -> None:
    file = EXAMPLES / f"digits/{name}.toml"

    estimated = estimate_json(f"{file} --parameters 650")["experiments"][name]["bytes"]

    measured = comlad.run(file, {"rounds": 4}, progress=False).summary["traffic"]["per_round"]
    for way in ("up", "down"):
        # The estimate includes checksums that most rounds omit.
        assert estimated[way] == pytest.approx(measured[way]["message"]["median"], abs=10)


def test_allocates_no_model_for_a_decoder_or_a_custom_compressor() -> None:
    Path("draco.toml").write_text(
        "rounds = 1\ndevices.count = 3\nproblem.kind = 'quadratic'\nstep.learning_rate = 1.0\n"
        "coding = { kind = 'draco-repetition', load = 3 }"
    )
    arguments = f"draco.toml {EXAMPLES}/plugins/experiment.toml --parameters 1e13"

    with pytest.raises(ConfigError, match="choose one with --devices"):
        estimate(arguments)

    assert len(estimate_json(f"{arguments} --devices 12")["experiments"]) == 2


def test_estimates_every_preset() -> None:
    report = estimate_json("--parameters 1e9 --devices 10 --link lte")

    fedavg = report["presets"]["fedavg"]
    sparse = report["presets"]["robust-fine-tuning"]
    assert list(report["presets"]) == list(PRESETS.builtin)
    assert fedavg["bytes"].pop("warm_start") == 0
    assert list(fedavg["bytes"].values()) == pytest.approx([4e9] * 5)  # 4 bytes per parameter
    assert fedavg["server_bytes"]["up"] == pytest.approx(4e10)
    # 32e9 bits travel each way at LTE's 12 Mbit/s. A 1,500-byte packet has 1,448 data bytes.
    assert fedavg["seconds"]["lte"]["transfer"] == pytest.approx(
        64e9 / 12e6 * 1500 / 1448, rel=1e-4
    )
    # The preset's default is 0.156 bits per parameter.
    assert sparse["bytes"]["up"] == pytest.approx(0.156e9 / 8, rel=1e-4)
    assert sparse["bytes"]["first"] == pytest.approx(4e9)
    assert list(Path().iterdir()) == []


def test_a_round_is_its_transfer_and_the_processing_at_both_ends() -> None:
    entry = estimate_json("--parameters 1e8 --link lan")["presets"]["sparseloco"]

    seconds = entry["seconds"]["lan"]
    processing_s = sum(entry["processing_seconds"].values())
    assert seconds["round"] == pytest.approx(seconds["transfer"] + processing_s)


def test_compression_gains_nothing_at_the_break_even_rate() -> None:
    bits_per_s = estimate_json("--parameters 1e8")["presets"]["com-lad"]["break_even_bits_per_s"]
    rate = f"{bits_per_s / 1000:.3f}kbit"
    link = f"uplink={rate},downlink={rate}"  # without latency

    presets = estimate_json(f"--parameters 1e8 --link {link}")["presets"]

    seconds = {name: entry["seconds"][link]["round"] for name, entry in presets.items()}
    assert seconds["com-lad"] == pytest.approx(seconds["fedavg"])


def test_reports_methods_without_a_break_even_rate() -> None:
    presets = estimate_json("--parameters 1e8 --devices 1000")["presets"]

    # diloco sends 32 bits by default. A shared mask spares the server most of 1,000 dense sums.
    assert presets["diloco"]["break_even_bits_per_s"] == 0
    assert presets["robust-fine-tuning"]["break_even_bits_per_s"] is None


def test_charges_only_a_script_for_saving_its_momentum() -> None:
    file = EXAMPLES / "digits/low-bandwidth.toml"

    built_in = estimate_json(f"{file} --parameters 1e8")["experiments"][file.stem]
    script = estimate_json("--parameters 1e8")["presets"]["low-bandwidth"]

    assert built_in["processing_seconds"]["device"] < script["processing_seconds"]["device"]


def test_says_that_it_guesses_the_speed_of_a_custom_compressor() -> None:
    custom = estimate_json(f"{EXAMPLES}/plugins/experiment.toml --parameters 1e6")

    assert "A custom compressor is assumed" in custom["note"]
    assert custom["experiments"]["experiment"]["processing_seconds"]["device"] > 0


def test_says_what_it_ignores_and_which_bytes_it_counts() -> None:
    text = " ".join(estimate("--parameters 1e6").split())

    assert "Quality is not estimated" in text
    assert "in message bytes per device" in text


@pytest.mark.parametrize(
    "arguments",
    [
        "--parameters 70B --devices 1000",
        f"{EXAMPLES}/digits/digits.toml {EXAMPLES}/digits/byz-dm21.toml --parameters 1e9",
    ],
)
def test_prints_one_table_on_one_screen(arguments: str) -> None:
    lines = estimate(arguments).splitlines()

    assert len(lines) <= 24
    assert max(map(len, lines)) <= 80
    assert sum(line.startswith("method") for line in lines) == 1


def test_concludes_with_the_saving_per_round_and_with_the_setup() -> None:
    files = write_methods(dense="fedavg", sparse="robust-fine-tuning")

    text = " ".join(estimate(f"{files} --parameters 20M --link lte").split())

    # A round takes 2 × 390 kB instead of 2 × 80 MB. With the first and the final model, 100 rounds
    # take 160 MB + 199 × 390 kB = 238 MB instead of 80 MB + 200 × 80 MB = 16,080 MB.
    assert "Compared with dense, sparse uploads 205× fewer bytes per round." in text
    assert "A run of 100 rounds needs 68× fewer bytes including the setup." in text


def write_methods(**presets: str) -> str:
    """Write files that have nothing but a preset, and return their names as arguments."""
    for stem, preset in presets.items():
        Path(f"{stem}.toml").write_text(f'name = "unused"\npreset = "{preset}"')
    return " ".join(f"{stem}.toml" for stem in presets)


def test_compares_every_file_with_the_first() -> None:
    files = write_methods(sparse="com-lad", dense="lad", signs="low-bandwidth")

    text = " ".join(estimate(f"{files} --parameters 11M --link lte").split())

    # Com-LAD sends 30% of the 32-bit values, and 2.9 bits for each position: 10.5 bits in all.
    # Both methods download 32 bits, so a round has 64 bits instead of 42.5.
    assert (
        "Compared with sparse, dense uploads 3.1× more bytes per round. "
        "Upload and download together need 1.5× more bytes."
    ) in text
    assert "Compared with sparse, signs uploads 21× fewer bytes" in text  # half a bit
    assert "fedavg" not in text


def test_a_single_file_is_compared_with_nothing() -> None:
    assert "Compared" not in estimate(f"{write_methods(sparse='com-lad')} --parameters 11M")


def test_the_break_even_rate_is_that_against_the_first_file() -> None:
    report = estimate_json(
        f"{write_methods(signs='low-bandwidth', sparse='com-lad')} --parameters 1M"
    )

    assert report["baseline"] == "signs"
    assert report["experiments"]["sparse"]["break_even_bits_per_s"] == 0  # it saves no bytes


def test_names_files_with_the_same_stem_by_their_paths() -> None:
    Path("old").mkdir()
    files = write_methods(**{"lad": "lad", "old/lad": "lad"})

    report = estimate_json(f"{files} --parameters 1M")

    assert list(report["experiments"]) == ["lad.toml", str(Path("old/lad.toml"))]


@pytest.mark.parametrize("presets", [{}, {"lad": "lad", "com-lad": "com-lad"}])
def test_set_changes_every_file_or_preset(presets: dict[str, str]) -> None:
    changes = "--set downlink.dtype=float16 --set devices.count=4"

    report = estimate_json(f"{write_methods(**presets)} --parameters 1M {changes}")

    methods = report["experiments" if presets else "presets"]
    assert report["devices"] == 4
    for name in ("lad", "com-lad"):
        assert methods[name]["bytes"]["down"] == pytest.approx(2e6, rel=1e-4)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (
            "sparse.toml dense.toml --set compressor.keep=0.1",
            "^dense.toml: .*'identity'. unknown key 'keep'",
        ),
        ("--set compressor.keep=0.1", "^lad: .*'identity'. unknown key 'keep'"),
        ("--set preset=lad", "pass experiment files"),
        ("dense.toml --set network.profile=lte", "describe the link with --link"),
        ("dense.toml --set devices.count=1000000", "devices.count must be at most"),
        ("dense.toml old/../dense.toml", "listed more than once"),
    ],
)
def test_refuses_changes_and_files_that_do_not_fit(arguments: str, message: str) -> None:
    Path("old").mkdir()
    write_methods(sparse="com-lad", dense="lad")

    with pytest.raises(ConfigError, match=message):
        estimate(f"{arguments} --parameters 1M")


def test_the_setup_has_the_first_model_only_if_rounds_send_changes() -> None:
    presets = estimate_json("--parameters 1e6")["presets"]

    # The ledger makes the same distinction. A model has 4 MB, and every run sends the final one.
    assert presets["fedavg"]["setup_bytes"] == pytest.approx(4e6, rel=1e-4)
    assert presets["sparseloco"]["setup_bytes"] == pytest.approx(8e6, rel=1e-4)


def test_devices_share_the_link_of_the_server() -> None:
    report = estimate_json(
        "--parameters 1e9 --devices 10 --link lte,server.egress=12mbit --link lte"
    )

    shared, own = report["presets"]["fedavg"]["seconds"].values()
    assert shared["final"] == pytest.approx(10 * own["final"], rel=1e-3)


def test_allocates_no_model() -> None:
    write_model("large.safetensors", {"w": ("BF16", [10**4, 10**4]), "mask": ("I64", [10**7])})
    estimate("--parameters 1")  # imports are not counted

    tracemalloc.start()
    try:
        estimate("--parameters large.safetensors --link lte")
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert peak_bytes < 10**6


@pytest.mark.long
def test_needs_no_optional_package() -> None:
    code = (
        "import sys\n"
        "sys.modules |= dict.fromkeys(['matplotlib', 'rich', 'scipy', 'sklearn', 'torch'])\n"
        "from comlad_cli.main import main\n"
        "main(['bandwidth', '--parameters', '1e9'])\n"
        "main(['bandwidth', '--loopback'])\n"
    )

    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)

    assert "Estimate for 1,000,000,000 parameters (stored as float32)" in done.stdout
    assert "the command bandwidth requires matplotlib, rich, scipy" in done.stderr


@pytest.mark.parametrize(
    ("text", "count"),
    [("2.5E+3", 2500), ("1.1b", 11 * 10**8)],
)
def test_reads_a_count(text: str, count: int) -> None:
    assert estimate_json(f"--parameters {text}")["parameters"] == count


def test_reads_a_sharded_model_with_16_bit_weights_and_buffers() -> None:
    Path("model").mkdir()
    write_model("model/a.safetensors", {"a": ("BF16", [300, 100]), "steps": ("I64", [])})
    write_model("model/b.safetensors", {"b": ("F16", [500]), "b.running_var": ("F32", [999])})
    files = dict.fromkeys(["a", "steps"], "a.safetensors")
    files |= dict.fromkeys(["b", "b.running_var"], "b.safetensors")
    Path("model/model.safetensors.index.json").write_text(json.dumps({"weight_map": files}))

    report = estimate_json("model")
    text = estimate_json("--parameters model/model.safetensors.index.json")["note"]

    # The parameters are a and b (30,000 + 500). The buffers are running_var and steps (999 + 1).
    assert (report["parameters"], report["buffers"], report["dtype"]) == (30_500, 1000, "float32")
    assert report["presets"]["fedavg"]["bytes"]["up"] == pytest.approx(4 * 31_500, abs=50)
    assert report["presets"]["sparseloco"]["bytes"]["up"] > 4 * 1000
    assert "16-bit weights" in text
    assert "Buffers" in text


def test_a_directory_may_be_named_like_a_count() -> None:
    Path("7B").mkdir()
    write_model("7B/model.safetensors", {"w": ("F32", [1000])})

    assert estimate_json("7B")["parameters"] == 1000


def test_a_float64_model_is_downloaded_as_float64() -> None:
    write_model("model.safetensors", {"w": ("F64", [1000])})

    sizes = estimate_json("model.safetensors")["presets"]["fedavg"]["bytes"]

    assert sizes["up"] == pytest.approx(4000, abs=80)  # identity sends float32 by default
    assert [sizes["down"], sizes["first"], sizes["final"]] == pytest.approx([8000] * 3, abs=80)


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("missing.safetensors", "does not exist"),
        ("truncated.safetensors", "is not a safetensors file"),
        ("endless.safetensors", "is not a safetensors file"),
        ("integers.safetensors", "contains no floating-point parameters"),
        ("float8.safetensors", "has the type F8_E4M3"),
        ("metadata.safetensors", "has malformed metadata"),
        ("nested.json", "is not an index"),
        (".", "contains neither"),
    ],
)
def test_refuses_a_bad_file(name: str, message: str) -> None:
    truncated = write_model("truncated.safetensors", {"w": ("F32", [100])})
    truncated.write_bytes(truncated.read_bytes()[:-1])
    Path("endless.safetensors").write_bytes(b"\xff" * 16)
    write_model("integers.safetensors", {"w": ("I64", [1])})
    write_model("float8.safetensors", {"w": ("F8_E4M3", [1])})
    write_model("metadata.safetensors", {"w": ("F32", [1])}, comlad='{"buffers": 3}')
    Path("nested.json").write_text("[" * 100_000)

    with pytest.raises(ConfigError, match=message):
        estimate(f"--parameters {name}")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        *[(f"--parameters={text}", "whole number") for text in ("0", "1.5", "1e16", "1e999")],
        *[(f"--parameters={text}", "such as 1e9") for text in ("-1", "nan", "inf", "7GB", "")],
        ("--parameters model.pt", r"or a \.safetensors file"),
        ("--parameters 1e6 --devices 0", "--devices must be from 1"),
        ("--parameters 1e6 --devices 1000000000", "--devices must be from 1"),
        ("--parameters 1e6 --link 5g", "must be one of lan"),
        ("--parameters 1e6 --link lte,loss=0.01", "remove loss"),
        ("--parameters 1e6 --link lte --link lte", "must not repeat"),
        ("--parameters 1e6 --link uplink=0mbit", "must be a rate"),
        *[
            (f"--parameters 1e6 {option}", "does not apply to an estimate")
            for option in ("--loopback", "--accuracy=1", "--target=0", "--rounds=0", "--seed=0")
        ],
        ("--parameters 1e6 --out out/bandwidth", "does not apply to an estimate"),
        ("--parameters 1e6 digits.toml", "digits.toml"),
        ("--parameters 1e6 model.safetensors", "takes one model"),
        ("--devices 3", "only applies to an estimate"),
    ],
)
def test_refuses_bad_options(arguments: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        estimate(arguments)


def test_the_documentation_shows_the_real_output(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(EXAMPLES / "digits")
    page = read_page("docs/guides/measure-bandwidth.md")
    commands = [block for block in code_blocks(page, "sh") if "--parameters" in block]
    shown = [code_blocks(page[page.index(command) :], "text")[0] for command in commands]

    outputs = [estimate(command.removeprefix("comlad bandwidth")) for command in commands]

    assert len(outputs) == 2
    for excerpt, output in zip(shown, outputs, strict=True):
        assert set(excerpt.strip("\n").split("\n\n")) <= set(output.split("\n\n"))


def test_corrects_a_misspelled_compressor_key(capsys: pytest.CaptureFixture[str]) -> None:
    file = EXAMPLES / "digits/com-lad.toml"

    with pytest.raises(SystemExit):
        main(["bandwidth", str(file), "--parameters=11M", "--set=compressor.kep=0.1"])

    assert "did you mean 'keep'?" in capsys.readouterr().err


def test_the_guide_states_the_saving_of_a_sparser_com_lad(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    sparser = tmp_path / "com-lad.toml"
    example = read_page("examples/digits/com-lad.toml")
    sparser.write_text(example.replace("keep = 0.3", "keep = 0.1"), "utf-8")

    main(["bandwidth", str(EXAMPLES / "digits/lad.toml"), str(sparser), "--parameters=11M"])

    # Each kept value takes 32 bits, and its index 4.8 bits: 32 / (0.1 × 36.8) = 8.7.
    assert "uploads 8.7× fewer" in capsys.readouterr().out
    assert "which is 8.7× smaller" in read_page("docs/guides/measure-bandwidth.md")
