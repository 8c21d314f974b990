"""Text tables for terminals and Markdown."""

from collections.abc import Sequence
from dataclasses import dataclass
from textwrap import fill
from typing import TYPE_CHECKING

if TYPE_CHECKING:  # rich is optional
    import rich.console


@dataclass(frozen=True, slots=True)
class Table:
    """A table of formatted cells, with text columns followed by columns of numbers."""

    columns: Sequence[str]  # line breaks in these headings apply only to terminals
    rows: Sequence[Sequence[str]]
    text_columns: int = 1  # the number of leading, left-aligned columns; the rest hold numbers

    def to_markdown(self) -> str:
        rows = [[cell.replace("|", "\\|") for cell in row] for row in self.rows]
        number_columns = len(self.columns) - self.text_columns
        alignment_row = ["---"] * self.text_columns + ["---:"] * number_columns
        headings = [" ".join(column.split()) for column in self.columns]
        return "\n".join("| " + " | ".join(row) + " |" for row in (headings, alignment_row, *rows))

    def to_text(self) -> str:
        """Align the columns with spaces. Unlike `print`, this method does not require rich."""
        headings = [column.split("\n") for column in self.columns]
        height = max(len(lines) for lines in headings)
        padded = [[""] * (height - len(lines)) + lines for lines in headings]
        rows = [*zip(*padded, strict=True), *self.rows]
        widths = [_width(column) for column in zip(*rows, strict=True)]

        lines = []
        for row in rows:
            cells = [
                cell.ljust(width) if column < self.text_columns else cell.rjust(width)
                for column, (cell, width) in enumerate(zip(row, widths, strict=True))
            ]
            lines.append("  ".join(cells))
        return "\n".join(lines)

    def print(self, console: rich.console.Console) -> None:
        """Print the table, wrapping text between words to fit. Numbers are never truncated."""
        import rich.table
        from rich import box
        from rich.text import Text

        # Each column is its heading, followed by its cells.
        columns = [list(column) for column in zip(self.columns, *self.rows, strict=True)]
        text_columns = columns[: self.text_columns]
        number_columns = columns[self.text_columns :]
        if sum(_width(column) + 2 for column in columns) > console.width:
            # The table is too wide. Wrap the headings of the number columns before narrowing the
            # gaps.
            for column in number_columns:
                column[0] = _wrapped_heading(column[0], cells=column[1:])

        # A text column can shrink to its longest word.
        text_widths = [_width(" ".join(column).split()) for column in text_columns]
        content_width = sum(text_widths) + sum(_width(column) for column in number_columns)
        gap = 2 if content_width + 2 * len(columns) <= console.width else 1

        table = rich.table.Table(
            box=box.SIMPLE_HEAD,
            show_edge=False,
            pad_edge=False,
            padding=(0, gap - 1),
            collapse_padding=True,
        )
        for column, width in zip(text_columns, text_widths, strict=True):
            table.add_column(column[0], vertical="bottom", min_width=width)
        for column in number_columns:
            table.add_column(column[0], vertical="bottom", justify="right", no_wrap=True)
        for row in self.rows:
            cells = [Text(cell) for cell in row]  # rich would parse a str as markup
            table.add_row(*cells)

        # If the table still does not fit, overflow the terminal rather than truncate numbers.
        original_width = console.width
        console.width = max(original_width, content_width + gap * len(columns))
        console.print(table, crop=False)
        console.width = original_width


def _wrapped_heading(heading: str, cells: Sequence[str]) -> str:
    """Wrap a heading to the width of its longest word or of its widest cell."""
    width = _width([*heading.split(), *cells])
    return "\n".join(fill(line, width) for line in heading.split("\n"))


def _width(cells: Sequence[str]) -> int:
    """The length of the longest line in any of the cells."""
    lines = "\n".join(cells).split("\n")
    return max(len(line) for line in lines)
