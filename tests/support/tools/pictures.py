"""Remake the dashboard's screenshots and the drawing of the cyclic code.

    PYTHONPATH=tests python -m support.tools.pictures

The screenshots show the Com-LAD run of `comlad demo`, and need Chromium.
"""

from io import BytesIO
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
from PIL import Image

from comlad.algorithms.coding import Cyclic
from comlad_cli.commands.demo import demo
from support.browser import Browser, open_browser
from support.paths import ROOT

DRAWING = ROOT / "docs/concepts/cyclic-code.svg"

_LOAD = 3
_TASKS = [2, 0, 4, 1, 3]  # by device
_PERMUTATION = [3, 0, 4, 1, 2]
# The position of the grid and the size of a cell, in pixels.
_LEFT = 190
_TOP = 92
_COLUMN = 56
_ROW = 34
# The attributes of texts.
_BOLD = ' font-weight="bold"'
_GRAY = ' fill="#57606a"'
_CENTERED = ' text-anchor="middle"'


def cyclic_code_svg() -> str:
    """Draw one round of the cyclic code. It has its own background, to suit dark pages too."""
    count = len(_TASKS)
    subsets = Cyclic(load=_LOAD).subsets(np.array(_TASKS), np.array(_PERMUTATION)).tolist()
    right = _LEFT + count * _COLUMN
    middle = (_LEFT + right) // 2
    parts = [
        '<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 820 330" width="820" height="330" '
        'font-family="Helvetica, Arial, sans-serif" font-size="14" fill="#1f2328" role="img">',
        "<title>One round of the cyclic gradient code</title>",
        '<rect width="820" height="330" rx="10" fill="#fff"/>',
        _text(20, 30, f"Gradient coding with {count} devices and load {_LOAD}", _BOLD),
        _text(20, 82, "1. A random task each", _GRAY),
        _text(middle, 58, "2. The data subsets, in a random order", _GRAY + _CENTERED),
        _text(right + 30, 82, "3. Each device sends one mean of gradients", _GRAY),
    ]
    for position, subset in enumerate(_PERMUTATION):
        x = _LEFT + position * _COLUMN + _COLUMN // 2
        parts.append(_text(x, 82, str(subset), _BOLD + _CENTERED))

    for device, task in sorted(enumerate(_TASKS), key=lambda pair: pair[1]):
        y = _TOP + task * _ROW
        parts.append(_text(20, y + 21, f"device {device} has task {task}"))
        for position, subset in enumerate(_PERMUTATION):
            parts.append(_cell(position, y, subset if subset in subsets[device] else None))
        terms = " + ".join(_gradient(subset) for subset in subsets[device])
        parts.append(_text(right + 30, y + 21, f"({terms}) / {_LOAD}"))

    captions = [
        f"Task T selects {_LOAD} consecutive columns, from position T on, and wraps around. "
        f"{_gradient(3)} is the gradient on subset 3.",
        "The overlap makes honest updates alike, which helps a robust aggregator ignore attacks.",
    ]
    for line, caption in enumerate(captions):
        parts.append(_text(20, _TOP + count * _ROW + 28 + 21 * line, caption))
    return "\n".join([*parts, "</svg>\n"])


def _text(x: int, y: int, text: str, attributes: str = "") -> str:
    return f'<text x="{x}" y="{y}"{attributes}>{text}</text>'


def _gradient(subset: int) -> str:
    return "g" + "₀₁₂₃₄₅₆₇₈₉"[subset]


def _cell(position: int, y: int, subset: int | None) -> str:
    x = _LEFT + position * _COLUMN
    color = "#eef1f4" if subset is None else "#0068a8"
    size = f'width="{_COLUMN - 4}" height="{_ROW - 4}"'
    box = f'<rect x="{x + 2}" y="{y + 2}" {size} rx="4" fill="{color}"/>'
    if subset is None:
        return box
    return box + _text(x + _COLUMN // 2, y + 21, _gradient(subset), f' fill="#fff"{_CENTERED}')


def _save(screenshot: bytes, path: str) -> None:
    """Save a screenshot with a palette, which takes a third of the space."""
    image = Image.open(BytesIO(screenshot)).convert("RGB")
    image.quantize(256, Image.Quantize.MAXCOVERAGE).save(ROOT / path, optimize=True)


def take_screenshots(browser: Browser, page: Path) -> None:
    browser.emulate(width=1140, pixel_ratio=2)
    browser.open(page.as_uri())
    browser.run("document.querySelector('header').style.visibility = 'hidden'")
    _save(browser.screenshot("#overview", "#baselines"), "docs/guides/dashboard-coding.png")

    browser.emulate(width=1140)
    _save(browser.screenshot("#devices", "#scrolled"), "docs/guides/cluster-devices.png")


def main() -> None:
    DRAWING.write_text(cyclic_code_svg(), "utf-8")
    with TemporaryDirectory(ignore_cleanup_errors=True) as name:
        directory = Path(name)
        demo(directory, rounds=100, seed=0, as_json=False, dashboard=True)
        with open_browser(directory / "profile") as browser:
            take_screenshots(browser, directory / "dashboard.html")


if __name__ == "__main__":
    main()
