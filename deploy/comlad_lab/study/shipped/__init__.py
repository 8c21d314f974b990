"""The built-in studies, their claims, and the commands that run them."""

from pathlib import Path

__all__ = ["find_study", "study_file"]


def study_file(name: str) -> Path:
    """The path of a built-in study."""
    return Path(__file__).with_name(f"{name}.toml")


def find_study(path: Path) -> Path:
    """The path itself or, if it does not exist, the built-in study with that name."""
    shipped = study_file(path.stem)
    is_name = path.name == str(path) and path.suffix in ("", ".toml")
    return shipped if is_name and not path.exists() and shipped.exists() else path
