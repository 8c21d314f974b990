import posixpath
import re
from itertools import permutations, product

from comlad_cli.commands.mlflow_names import MlflowNames


def is_valid(name: str) -> bool:
    """The rules of MLflow 3.19 on Windows, where they are strictest."""
    is_plain_path = posixpath.normpath(name) == name and not name.startswith(("..", "/"))
    keeps_ends = all(segment.rstrip(" .") == segment for segment in name.split("/"))
    has_valid_characters = re.fullmatch(r"[/\w.\- ]{1,250}", name) is not None
    return is_plain_path and keeps_ends and has_valid_characters


def test_changes_only_the_names_that_mlflow_refuses() -> None:
    renames: list[tuple[str, str]] = []
    names = MlflowNames(lambda *rename: renames.append(rename))

    for _ in range(2):
        renamed = names.renamed({"mAP@0.5": 1, "val/top-1 größe": 2})

        assert renamed == {"mAP_at_0.5": 1, "val/top-1 größe": 2}
    assert renames == [("mAP@0.5", "mAP_at_0.5")]


def test_gives_any_names_valid_and_distinct_paths() -> None:
    short = ["".join(letters) for size in range(5) for letters in product("aA_/.%", repeat=size)]
    long = ["é" * 300, "é" * 301, "/" * 300, "a" * 239 + "/b", "a" * 239 + ".b", "a\n", "a "]
    names = MlflowNames(lambda *_: None)

    renamed = [next(iter(names.renamed({name: 0}))) for name in short + long]

    assert [name for name in renamed if not is_valid(name)] == []
    assert len({name.casefold() for name in renamed}) == len(renamed)


def test_never_uses_a_name_for_both_a_file_and_a_directory() -> None:
    for order in permutations(["a", "a/b"]):
        first, second = MlflowNames(lambda *_: None).renamed(dict.fromkeys(order, 0))

        assert first == order[0]
        assert second in ("a_2", "a_b_2")
