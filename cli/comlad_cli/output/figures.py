"""The shared style of all figures. Requires matplotlib, from the `lab` extra.

matplotlib interprets "$", so pass any text from a user through `figure_text`.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from io import BytesIO
from pathlib import Path
from typing import Any

import matplotlib
from matplotlib import ticker
from matplotlib.axis import Axis
from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.figure import Figure

from comlad_cli.output.labels import figure_text

# The colorblind-safe Okabe-Ito palette, without the colors that are too light for text.
COLORS = ("#6E6E6E", "#D55E00", "#009E73", "#0072B2", "#CC79A7", "#000000")

# The color of each part of a round.
ROUND_PARTS = {
    "download": "#0072B2",
    "computation": "#009E73",
    "upload": "#D55E00",
    "latency": "#CC79A7",
    "stalls": "#E69F00",
    "server": "#333333",
    "other": "#BBBBBB",
}

_STYLE: Any = matplotlib.rc_params_from_file(
    Path(__file__).with_name("figures.mplstyle"), use_default_template=False
)

# The width of one column of a two-column paper, and of both columns.
COLUMN_WIDTH_INCHES = 3.3
PAGE_WIDTH_INCHES = 6.8
_PAPER_STYLE: Any = {
    **_STYLE,
    "font.size": 7.5,
    "axes.titlesize": 7.5,
    "lines.linewidth": 1.0,
    "legend.columnspacing": 1.0,
    "figure.constrained_layout.use": True,
}
_NOTE_FONT_SIZE = 7
_NOTE_CHARACTERS_PER_INCH = 17

_SUPERSCRIPTS = str.maketrans("-0123456789", "⁻⁰¹²³⁴⁵⁶⁷⁸⁹")

# The character width and line height of a caption.
_CHARACTER_WIDTH_INCHES = 0.066
_LINE_HEIGHT_INCHES = 0.145
# The title has a larger font, so a line fits only this fraction of a caption line's characters.
_TITLE_LINE_FRACTION = 0.75

_MIN_HEADING_WIDTH_INCHES = 6
_MARGIN_INCHES = 0.12  # around a saved figure
_CAPTION_GAP_INCHES = 0.12  # between the plot and the caption
_TITLE_GAP_INCHES = 0.04  # between the caption and the title


class StyledFigure(Figure):
    """A figure that is saved without clipping labels, and renders in notebooks without pyplot."""

    def __init__(self, width: float, height: float, *, for_paper: bool) -> None:
        super().__init__(figsize=(width, height))
        self._is_for_paper = for_paper  # such a figure keeps its exact width

    def savefig(self, fname: Any, **options: Any) -> None:
        if not self._is_for_paper:
            options = {"bbox_inches": "tight", "pad_inches": _MARGIN_INCHES, **options}
        with matplotlib.rc_context(_PAPER_STYLE if self._is_for_paper else _STYLE):
            super().savefig(fname, **options)

    def save_reproducibly(self, path: Path) -> None:
        """Save the figure as a .png or .pdf file whose bytes do not depend on the date."""
        metadata = {"CreationDate": None} if path.suffix == ".pdf" else None
        self.savefig(path, metadata=metadata)

    @matplotlib.rc_context(_STYLE)
    def add_heading(self, title: str, caption: str) -> None:
        """Write a title and a caption above everything that has been drawn."""
        box = self.get_tightbbox()  # in inches
        heading_inches = max(box.width, _MIN_HEADING_WIDTH_INCHES)
        characters_per_line = round(heading_inches / _CHARACTER_WIDTH_INCHES)
        wrapped_caption = figure_text(caption, characters_per_line)
        wrapped_title = figure_text(title, round(_TITLE_LINE_FRACTION * characters_per_line))

        # Position the texts in fractions of the figure, because cropping the figure when it is
        # saved would shift coordinates in inches.
        left = box.x0 / self.get_figwidth()
        caption_bottom = (box.y1 + _CAPTION_GAP_INCHES) / self.get_figheight()
        caption_inches = _TITLE_GAP_INCHES + _LINE_HEIGHT_INCHES * len(wrapped_caption.splitlines())
        title_bottom = caption_bottom + caption_inches / self.get_figheight()

        self.text(left, caption_bottom, wrapped_caption, va="bottom", fontsize=8.5, color="#555555")
        self.text(left, title_bottom, wrapped_title, va="bottom", weight="bold")

    @matplotlib.rc_context(_PAPER_STYLE)
    def add_note(self, note: str) -> None:
        """Write a note below a figure for a paper, which has no heading."""
        text = figure_text(note, round(_NOTE_CHARACTERS_PER_INCH * self.get_figwidth()))
        self.supxlabel(text, x=0.01, ha="left", fontsize=_NOTE_FONT_SIZE)
        self.set_figheight(self.get_figheight() + _LINE_HEIGHT_INCHES * len(text.splitlines()))

    def _repr_png_(self) -> bytes:
        content = BytesIO()
        self.savefig(content, format="png", dpi=100)
        return content.getvalue()


@contextmanager
def drawing(width: float, height: float, *, for_paper: bool = False) -> Iterator[StyledFigure]:
    """Yield a figure of this size in inches; the shared style applies inside the block.

    A figure for a paper has smaller fonts, and arranges its panels to fit its size.
    """
    with matplotlib.rc_context(_PAPER_STYLE if for_paper else _STYLE):
        figure = StyledFigure(width, height, for_paper=for_paper)
        FigureCanvasAgg(figure)
        yield figure


def label_log_ticks(
    axis: Axis, formatter: ticker.Formatter | Callable[[float, float], str]
) -> None:
    """Label enough ticks of a logarithmic axis, even if it spans less than two decades."""
    low, high = axis.get_view_interval()
    if high < 100 * low:
        locator = ticker.LogLocator(subs=(1, 2, 5)) if high > 4 * low else ticker.AutoLocator()
        axis.set_major_locator(locator)
    axis.set_major_formatter(formatter)
    axis.set_minor_formatter("")


def power_of_ten(value: float, position: float) -> str:
    """Format a tick such as 10⁻⁵, in the font of the other ticks."""
    mantissa, _, exponent = f"{value:g}".partition("e")
    if not exponent:
        return mantissa
    superscript = str(int(exponent)).translate(_SUPERSCRIPTS)
    return f"10{superscript}" if mantissa == "1" else f"{mantissa}·10{superscript}"
