"""The shared style of all figures. Requires matplotlib, from the `lab` extra."""

from collections.abc import Iterator
from contextlib import contextmanager
from io import BytesIO
from pathlib import Path
from textwrap import fill
from typing import Any

import matplotlib
from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.figure import Figure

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

    def savefig(self, fname: Any, **options: Any) -> None:
        options = {"bbox_inches": "tight", "pad_inches": _MARGIN_INCHES, **options}
        with matplotlib.rc_context(_STYLE):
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
        paragraphs = [
            fill(line, characters_per_line, break_on_hyphens=False) for line in caption.splitlines()
        ]
        wrapped_caption = "\n".join(paragraphs)
        wrapped_title = fill(title, round(_TITLE_LINE_FRACTION * characters_per_line))

        # Position the texts in fractions of the figure, because cropping the figure when it is
        # saved would shift coordinates in inches.
        left = box.x0 / self.get_figwidth()
        caption_bottom = (box.y1 + _CAPTION_GAP_INCHES) / self.get_figheight()
        caption_inches = _TITLE_GAP_INCHES + _LINE_HEIGHT_INCHES * len(wrapped_caption.splitlines())
        title_bottom = caption_bottom + caption_inches / self.get_figheight()

        self.text(left, caption_bottom, wrapped_caption, va="bottom", fontsize=8.5, color="#555555")
        self.text(left, title_bottom, wrapped_title, va="bottom", weight="bold")

    def _repr_png_(self) -> bytes:
        content = BytesIO()
        self.savefig(content, format="png", dpi=100)
        return content.getvalue()


@contextmanager
def drawing(width: float, height: float) -> Iterator[StyledFigure]:
    """Yield a figure of this size in inches; the shared style applies inside the block."""
    with matplotlib.rc_context(_STYLE):
        figure = StyledFigure(figsize=(width, height))
        FigureCanvasAgg(figure)
        yield figure
