"""Tables of text for terminals and for Markdown pages."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

if TYPE_CHECKING:  # rich is part of the extra `lab`
    import rich.console

__all__ = ["Table"]


@dataclass(frozen=True, slots=True)
class Table:
    """Headings and rows of text.

    Args:
        columns: Headings; their line breaks apply to terminals only.
        text_columns: How many columns, from the left, are aligned to the left; the others
            are numbers.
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
        """Print the table: two spaces between columns if there is room, else one.

        Text is folded between words to fit. Numbers are never cut off: if they do not fit, the
        terminal breaks the lines.
        """
        import rich.table
        from rich import box
        from rich.text import Text

        limit, widths = console.width, self._widths()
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
            table.add_row(*map(Text, row))  # not str, which rich would read as markup
        console.width = max(limit, sum(widths) + gap * len(widths))
        console.print(table)
        console.width = limit

    def _widths(self) -> list[int]:
        """The width of each column without folds."""
        return [
            max(len(line) for cell in column for line in cell.splitlines() or [""])
            for column in zip(self.columns, *self.rows, strict=True)
        ]

    def _fold(self, widths: list[int], limit: int) -> None:
        """Make the widest columns of text narrower until all fit, or no word would."""
        columns = list(zip(self.columns, *self.rows, strict=True))[: self.text_columns]
        longest = [max(map(len, " ".join(column).split()), default=0) for column in columns]
        while sum(widths) > limit:
            foldable = [index for index, least in enumerate(longest) if widths[index] > least]
            if not foldable:
                return
            widths[max(foldable, key=widths.__getitem__)] -= 1
