"""The dashboard as a single HTML document."""

import json
import os
from collections.abc import Sequence
from pathlib import Path
from string import Template
from typing import Any

from comlad.errors import ConfigError
from comlad_server.dashboard._contents import RunContents

_SCRIPTS = ("text", "run", "curves", "distances", "devices", "page")
_STATIC = Path(__file__).with_name("static")


def write_page(directory: Path, *others: Path, out: Path | None = None) -> Path:
    """Write page.html, a self-contained dashboard of one or more runs, and return its path.

    `out` is the target directory (default: the first run's directory).
    """
    runs = [directory, *others]
    parent = os.path.commonpath([run.absolute().parent for run in runs])
    views = [{"id": os.path.relpath(run, parent), **RunContents(run).view()} for run in runs]
    path = (out or directory) / "page.html"
    draft = path.with_name(f"{path.name}.{os.getpid()}.draft")
    try:
        draft.write_text(render(views), "utf-8")
        draft.replace(path)
    except OSError as error:
        raise ConfigError(f"cannot write {path} ({error})", code="unwritable") from error
    return path


def render(views: Sequence[dict[str, Any]] | None) -> str:
    """Render the dashboard with embedded views; if None, it fetches them from the server."""
    return Template(_read("page.html")).substitute(
        style=_read("uplot/uPlot.min.css") + _read("page.css"),
        licence=_read("uplot/LICENSE"),
        plots=_read("uplot/uPlot.iife.min.js"),
        # Names in the views are untrusted: "</script>" must not end the element.
        views=json.dumps(views).replace("<", "\\u003c"),
        program="\n".join(_read(f"{name}.js") for name in _SCRIPTS),
    )


def _read(name: str) -> str:
    return (_STATIC / name).read_text("utf-8")
