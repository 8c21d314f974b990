"""The studies that come with comlad: their files, claims, and the commands that run them."""

from pathlib import Path

__all__ = ["find_study", "study_file"]


def study_file(name: str) -> Path:
    """The path of a study file that comes with comlad."""
    return Path(__file__).with_name(f"{name}.toml")


def find_study(path: Path) -> Path:
    """The path itself or, if nothing is there, the study of that name that comes with comlad."""
    shipped = study_file(path.stem)
    is_name = path.name == str(path) and path.suffix in ("", ".toml")
    return shipped if is_name and not path.exists() and shipped.exists() else path
