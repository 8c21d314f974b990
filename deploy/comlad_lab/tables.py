"""Text tables for terminals and Markdown."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

if TYPE_CHECKING:  # rich is optional
    import rich.console

__all__ = ["Table"]


@dataclass(frozen=True, slots=True)
class Table:
    """Headings and rows of text.

    Args:
        columns: The headings; line breaks in them apply to terminals only.
        text_columns: The number of left-aligned columns; the remaining ones hold numbers.
    """

    columns: Sequence[str]
    rows: Sequence[Sequence[str]]
    text_columns: int = 1

    def to_markdown(self) -> str:
        rows = [[cell.replace("|", "\\|") for cell in row] for row in self.rows]
        rule = ["---"] * self.text_columns + ["---:"] * (len(self.columns) - self.text_columns)
        heads = [" ".join(column.split()) for column in self.columns]
        return "\n".join("| " + " | ".join(row) + " |" for row in (heads, rule, *rows))

    def print(self, console: "rich.console.Console") -> None:
        """Print the table, wrapping text between words to fit. Numbers are never truncated."""
        import rich.table
        from rich import box
        from rich.text import Text

        limit = console.width
        widths = [
            max(len(line) for cell in column for line in cell.splitlines() or [""])
            for column in zip(self.columns, *self.rows, strict=True)
        ]
        gap = 2 if sum(widths) + 2 * len(widths) <= limit else 1
        self._fold(widths, limit - gap * len(widths))
        table = rich.table.Table(
            box=box.SIMPLE_HEAD,
            show_edge=False,
            pad_edge=False,
            padding=(0, gap - 1),
            collapse_padding=True,
        )
        for index, (column, width) in enumerate(zip(self.columns, widths, strict=True)):
            justify: Literal["left", "right"] = "left" if index < self.text_columns else "right"
            table.add_column(column, justify=justify, vertical="bottom", width=width)
        for row in self.rows:
            table.add_row(*map(Text, row))  # rich would parse a str as markup
        console.width = max(limit, sum(widths) + gap * len(widths))
        console.print(table)
        console.width = limit

    def _fold(self, widths: list[int], limit: int) -> None:
        """Narrow the widest text columns until the table fits or a word would have to be split."""
        columns = list(zip(self.columns, *self.rows, strict=True))[: self.text_columns]
        longest = [max(map(len, " ".join(column).split()), default=0) for column in columns]
        while sum(widths) > limit:
            foldable = [index for index, least in enumerate(longest) if widths[index] > least]
            if not foldable:
                return
            widths[max(foldable, key=widths.__getitem__)] -= 1
