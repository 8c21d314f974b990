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

# The label and color of the bytes that each layer adds.
LAYERS = {
    "payload": ("payload: values and indices", "#0072B2"),
    "message": ("message: protobuf fields", "#009E73"),
    "tcp": ("tcp: gRPC and HTTP/2", "#D55E00"),
    "link": ("link: packet headers", "#6E6E6E"),
}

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
_CHARACTER_INCHES = 0.066
_CAPTION_INCHES = 0.145


class StyledFigure(Figure):
    """A figure that is saved without clipping labels, and renders in notebooks without pyplot."""

    def savefig(self, fname: Any, **options: Any) -> None:
        with matplotlib.rc_context(_STYLE):
            super().savefig(fname, **{"bbox_inches": "tight", "pad_inches": 0.12, **options})

    def write(self, path: Path) -> None:
        """Save the figure as a .png or .pdf file whose bytes do not depend on the date."""
        self.savefig(path, metadata={"CreationDate": None} if path.suffix == ".pdf" else None)

    @matplotlib.rc_context(_STYLE)
    def add_heading(self, title: str, caption: str) -> None:
        """Write a title and a caption above everything that has been drawn."""
        box = self.get_tightbbox()  # in inches
        width = round(max(box.width, 6) / _CHARACTER_INCHES)
        lines = [fill(line, width, break_on_hyphens=False) for line in caption.splitlines()]
        # Cropping the figure shifts coordinates in inches, but not fractions of the figure.
        x = box.x0 / self.get_figwidth()
        y = (box.y1 + 0.12) / self.get_figheight()
        self.text(x, y, "\n".join(lines), va="bottom", fontsize=8.5, color="#555555")
        y += (0.04 + _CAPTION_INCHES * len("\n".join(lines).splitlines())) / self.get_figheight()
        self.text(x, y, fill(title, round(0.75 * width)), va="bottom", weight="bold")

    def _repr_png_(self) -> bytes:
        self.savefig(content := BytesIO(), format="png", dpi=100)
        return content.getvalue()


@contextmanager
def drawing(width: float, height: float) -> Iterator[StyledFigure]:
    """Yield a figure of this size in inches; the shared style applies inside the block."""
    with matplotlib.rc_context(_STYLE):
        figure = StyledFigure(figsize=(width, height))
        FigureCanvasAgg(figure)
        yield figure
