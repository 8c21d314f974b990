from pathlib import Path

import pytest
from support.expected_errors import raises

from comlad.config.toml import read_toml


class TestReadToml:
    def test_reads_a_file(self, tmp_path: Path) -> None:
        path = tmp_path / "my.toml"
        path.write_text("name = 'β'\n[devices]\ncount = 3\n", "utf-8")

        assert read_toml(path) == {"name": "β", "devices": {"count": 3}}

    @pytest.mark.parametrize(
        ("content", "reason"),
        [
            (None, "exist"),
            (b"name = '\xff'", "utf-8"),
            (b"rounds = 3\nname =\n", "line 2, column 7"),
            (b"seed = " + b"9" * 5000, "limit"),
        ],
    )
    def test_names_the_file_and_the_reason(
        self, tmp_path: Path, content: bytes | None, reason: str
    ) -> None:
        path = tmp_path / "my.toml"
        if content is not None:
            path.write_bytes(content)

        with raises("unreadable") as caught:
            read_toml(path)

        assert str(caught.value).startswith(str(path))
        assert reason in str(caught.value)
        assert "\n" not in str(caught.value)
