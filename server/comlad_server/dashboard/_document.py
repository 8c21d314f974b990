"""The page as one HTML document: live, or with the finished runs in it."""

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


def live_document() -> str:
    """The page that gets its runs from the server."""
    return _document(None)


def write_page(out: Path, runs: Sequence[Path]) -> Path:
    """Write page.html to a directory; see `comlad_server.dashboard.write_page`."""
    parent = os.path.commonpath([run.absolute().parent for run in runs])
    views = [{"id": os.path.relpath(run, parent), **RunContents(run).view()} for run in runs]
    path = out / "page.html"
    draft = path.with_name(f"{path.name}.{os.getpid()}.draft")
    try:
        draft.write_text(_document(views), "utf-8")
        draft.replace(path)
    except OSError as error:
        raise ConfigError(f"{path}: cannot be written ({error})") from error
    return path


def _document(views: Sequence[dict[str, Any]] | None) -> str:
    """The page; views None: it asks a server for them."""
    return Template(_read("page.html")).substitute(
        style=_read("uplot/uPlot.min.css") + _read("page.css"),
        licence=_read("uplot/LICENSE"),
        plots=_read("uplot/uPlot.iife.min.js"),
        # Names in it come from outside: "</script>" must not end the element.
        views=json.dumps(views).replace("<", "\\u003c"),
        program="\n".join(_read(f"{name}.js") for name in _SCRIPTS),
    )


def _read(name: str) -> str:
    return (_STATIC / name).read_text("utf-8")
