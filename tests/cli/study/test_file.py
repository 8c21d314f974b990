"""Study files: axes, seeds, tables and errors."""

from pathlib import Path

import pytest
from support.expected_errors import raises
from support.study_samples import AXES, EXPERIMENT, study_of, written

from comlad.algorithms.attacks import ATTACKS
from comlad.config.overrides import parse_overrides
from comlad.errors import ConfigError, ErrorCode
from comlad.experiment.toml_tables import read_experiment
from comlad_cli.study.command import Changes
from comlad_cli.study.file import read_study
from comlad_cli.study.options import TableOptions


def test_axes_multiply(tmp_path: Path) -> None:
    study = study_of(tmp_path, AXES)

    variants = list(study.variants())

    assert [str(variant) for variant in variants] == [
        *("mean, d = 1", "mean, d = 2", "median, d = 1", "median, d = 2")
    ]
    assert variants[3].tables["aggregator"] == {"kind": "median"}
    assert variants[3].tables["coding"] == {"load": 2}
    assert study.seeds == (0, 1)
    assert study.name == "rules"


def test_a_table_with_a_kind_replaces_the_old_one(tmp_path: Path) -> None:
    axis = '[axis.attack]\n"noise" = { attack = { kind = "gaussian" }, devices.count = 7 }\n'

    (variant,) = study_of(tmp_path, axis).variants()

    assert variant.tables["attack"] == {"kind": "gaussian"}
    assert variant.tables["devices"] == {"count": 7, "byzantine": 1}


def test_every_kind_of_a_family_is_a_label(tmp_path: Path) -> None:
    axis = '[axis.attack]\nevery = "attacks"\n"alie" = { attack = { kind = "alie", z = 2.0 } }\n'
    axis += '"none" = { devices.byzantine = 0 }\n'

    variants = {str(v): v.tables["attack"] for v in study_of(tmp_path, axis).variants()}

    assert [*variants] == [
        *(kind for kind in ATTACKS.kinds() if kind not in ("filter", "foe")),
        "none",
    ]
    assert variants["mimic"] == {"kind": "mimic"}
    assert variants["alie"] == {"kind": "alie", "z": 2.0}


def test_every_aggregator_excludes_those_that_need_their_own_settings(tmp_path: Path) -> None:
    labels = study_of(tmp_path, '[axis.rule]\nevery = "aggregators"\n').axes["rule"]

    assert "krum" in labels
    assert "validated-weights" not in labels
    assert "majority-vote" not in labels


class TestFrom:
    def test_another_experiment(self, tmp_path: Path) -> None:
        (tmp_path / "sub").mkdir()
        tables = 'rounds = 7\nproblem = { kind = "quadratic" }\n'
        (tmp_path / "sub" / "base.toml").write_text(tables)
        path = tmp_path / "study.toml"
        path.write_text('[experiment]\nfrom = "sub/base.toml"\nrounds = 3\n')

        study = read_study(path, parse_overrides(["step.learning_rate=5"]))

        assert study.experiment["problem"] == {"kind": "quadratic"}
        assert study.experiment["rounds"] == 3
        assert study.experiment["step"] == {"learning_rate": 5}

    def test_another_study(self, tmp_path: Path) -> None:
        written(tmp_path, AXES, title="Rules")
        path = tmp_path / "more.toml"
        path.write_text(
            'from = "rules.toml"\nseeds = [7]\n[experiment]\nrounds = 9\n'
            '[axis.load]\n"d = 3" = { coding.load = 3 }\n'
        )

        study = read_study(path)

        assert (study.name, study.title, study.seeds) == ("more", "Rules", (7,))
        assert study.experiment["rounds"] == 9
        assert study.experiment["devices"] == {"count": 6, "byzantine": 1}
        assert [*study.axes["load"]] == ["d = 1", "d = 2", "d = 3"]

    def test_only_one_at_a_time(self, tmp_path: Path) -> None:
        (tmp_path / "a.toml").write_text('from = "b.toml"\n')
        (tmp_path / "b.toml").write_text('from = "a.toml"\n')

        with raises("invalid-value", "from"):
            read_study(tmp_path / "a.toml")


def test_tables_can_be_several(tmp_path: Path) -> None:
    views = '[[table]]\nvalue = ["loss", "seconds"]\n[[table]]\nrows = "load"\nlast = 0.2\n'

    study = study_of(tmp_path, AXES + views)

    assert study.tables == (
        TableOptions(value=("loss", "seconds")),
        TableOptions(rows="load", last=0.2),
    )


def test_functions_are_found_next_to_the_file(tmp_path: Path) -> None:
    (tmp_path / "own.py").write_text("def best(run): return 1\ndef claims(results): return []\n")
    table = '[table]\nvalue = ["own.py:best", "loss"]\n'

    study = study_of(tmp_path, AXES + table, claims="own.py")

    assert study.claims == str(tmp_path / "own.py:claims")
    assert study.tables[0].value == (str(tmp_path / "own.py:best"), "loss")


class TestTuning:
    AXES = AXES + '[axis.step]\n"slow" = { step.learning_rate = 1e-6 }\n"fast" = {}\n'

    def test_has_seeds_of_its_own(self, tmp_path: Path) -> None:
        study = study_of(tmp_path, self.AXES + '[tune]\naxis = "step"\n', seeds=3)

        tuning = study.tuning()

        assert len(tuning.seeds) == 3
        assert not {*tuning.seeds} & {*study.seeds}

    def test_has_the_seeds_that_are_given(self, tmp_path: Path) -> None:
        study = study_of(tmp_path, self.AXES + '[tune]\naxis = "step"\nseeds = [7, 8]\n')

        assert study.tuning().seeds == (7, 8)

    def test_leaves_the_chosen_labels(self, tmp_path: Path) -> None:
        study = study_of(tmp_path, self.AXES + '[tune]\naxis = "step"\n')
        best: dict[tuple[str, ...], str] = {("mean", "d = 1"): "slow", ("mean", "d = 2"): "fast"}
        best |= {("median", "d = 1"): "fast", ("median", "d = 2"): "fast"}

        variants = list(study.with_choice(best).variants())

        steps = [variant.tables["step"]["learning_rate"] for variant in variants]
        assert steps == [1e-6, 0.1, 0.1, 0.1]


class TestNetwork:
    def test_describes_the_links(self, tmp_path: Path) -> None:
        axis = '[axis.link]\n"free" = {}\n"slow" = { network.uplink = "1mbit" }\n'

        free, slow = study_of(tmp_path, axis, engine="processes").variants()

        assert (free.tables.get("network"), slow.tables["network"]) == (None, {"uplink": "1mbit"})


def test_options_change_a_study(tmp_path: Path) -> None:
    changes = Changes(parse_overrides(["rounds=9"]), seeds=1, engine="processes")

    study = changes.read(written(tmp_path))

    assert (study.experiment["rounds"], study.seeds, study.engine) == (9, (0,), "processes")
    command = "comlad study rules.toml --set rounds=9 --seeds 1 --engine processes"
    assert changes.command(tmp_path / "rules.toml") == command


@pytest.mark.parametrize(
    ("setting", "attack"),
    [("attack.kind=alie", {"kind": "alie"}), ('attack.command=["x"]', {"command": ["x"]})],
)
def test_options_replace_an_attack_as_in_a_single_run(
    setting: str, attack: object, tmp_path: Path
) -> None:
    path = tmp_path / "study.toml"
    path.write_text('[experiment]\nattack = { kind = "ipm", epsilon = 2 }\n' + AXES)

    assert Changes(parse_overrides([setting])).read(path).experiment["attack"] == attack


@pytest.mark.parametrize(
    ("text", "code", "key"),
    [
        ("seed = 3", "unknown-name", "seed"),
        ("rounds = 3", "unknown-name", "rounds"),
        ("seeds = 0", "invalid-value", "seeds"),
        ("seeds = [1, 1]", "invalid-value", "seeds"),
        ('name = "a/b"', "invalid-value", "name"),
        ('engine = "dask"', "wrong-type", "engine"),
        ("[axis]\nrule = 3", "wrong-type", "axis.rule"),
        ("[axis.rule]", "missing", "axis.rule"),
        ('[axis.rounds]\n"T = 3" = {}', "conflict", "axis.rounds"),
        ("[axis.rule]\nmean = 3", "wrong-type", "axis.rule"),
        ("[axis.rule]\nmean = { seed = 3 }", "conflict", "axis.rule"),
        ('[axis.rule]\nevery = "rules"', "unknown-name", "axis.rule.every"),
        ('[axis.rule]\nmean = {}\n[table]\nrows = "rules"', "unknown-name", "axis"),
        ('[axis.rule]\nmean = {}\n[tune]\naxis = "step"', "unknown-name", "axis"),
        ('[axis.rule]\nmean = {}\n[table]\nrows = "rule"\nworst = "rule"', "conflict", "axis.rule"),
        ("[table]\nlast = 1.0", "invalid-value", "table.last"),
        ("[table]\nlast = 0.5\ntarget = 2.0", "conflict", "table.last"),
        ('[table]\nvalue = ["loss"]\ncolumns = "rule"', "conflict", "table.columns"),
        ('[table]\nvalue = "nowhere.py:f"', "unreadable", "table.value"),
        ("[table]\nrow = 3", "unknown-name", "table.row"),
        ('claims = "nowhere.py"', "unreadable", "claims"),
    ],
)
def test_names_what_is_wrong(text: str, code: ErrorCode, key: str, tmp_path: Path) -> None:
    path = tmp_path / "wrong.toml"
    path.write_text(text)

    with raises(code, key):
        read_study(path)


@pytest.mark.parametrize("key", ['at = "bytes"', "last = 0.5"])
def test_a_function_gets_the_whole_run(key: str, tmp_path: Path) -> None:
    (tmp_path / "own.py").write_text("def final(run): return run.value('loss')\n")

    with raises("conflict", "table.value"):
        study_of(tmp_path, f'[table]\nvalue = "own.py:final"\n{key}\n')


def test_the_study_sets_seeds_and_names(tmp_path: Path) -> None:
    with raises("conflict", "--set"):
        read_study(written(tmp_path), parse_overrides(["seed=3"]))


def test_needs_no_axis(tmp_path: Path) -> None:
    path = tmp_path / "alone.toml"
    path.write_text(EXPERIMENT)

    (variant,) = read_study(path).variants()

    assert str(variant) == "alone"


def test_refuses_a_study_as_the_experiment(tmp_path: Path) -> None:
    (tmp_path / "base.toml").write_text(f'from = "fig4"\n{AXES}')  # not a file, but built in
    (study := tmp_path / "s.toml").write_text('experiment.from = "base.toml"')

    with pytest.raises(ConfigError, match="this is a study, not an experiment"):
        read_experiment(read_study(study).experiment)


def test_refuses_an_experiment_as_the_study(tmp_path: Path) -> None:
    (path := tmp_path / "e.toml").write_text('rounds = 4\nproblem.kind = "quadratic"')

    with pytest.raises(ConfigError, match=r"not of a study; .*experiment\.from"):
        read_study(path)


@pytest.mark.parametrize(("key", "code"), [("experiment", "wrong-type"), ("from", "unknown-name")])
def test_refuses_a_misplaced_experiment_file(tmp_path: Path, key: str, code: ErrorCode) -> None:
    (tmp_path / "e.toml").write_text(EXPERIMENT.replace("[experiment]", ""))
    (study := tmp_path / "s.toml").write_text(f'{key} = "e.toml"')

    with pytest.raises(
        ConfigError, match=r"experiment must be a table|set experiment\.from"
    ) as caught:
        read_study(study)

    assert caught.value.code == code
    study.write_text('experiment.from = "e.toml"')
    assert read_study(study).experiment["rounds"] == 4
