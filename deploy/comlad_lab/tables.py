"""Text tables for terminals and Markdown."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:  # rich is optional
    import rich.console


@dataclass(frozen=True, slots=True)
class Table:
    """Headings and rows of text."""

    columns: Sequence[str]  # line breaks in these headings apply only to terminals
    rows: Sequence[Sequence[str]]
    text_columns: int = 1  # the left-aligned columns; the remaining ones hold numbers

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

        columns = list(zip(self.columns, *self.rows, strict=True))
        widths = [max(map(len, "\n".join(column).split("\n"))) for column in columns]
        gap = 2 if sum(widths) + 2 * len(widths) <= console.width else 1
        table = rich.table.Table(
            box=box.SIMPLE_HEAD,
            show_edge=False,
            pad_edge=False,
            padding=(0, gap - 1),
            collapse_padding=True,
        )
        for index, column in enumerate(columns):
            if index < self.text_columns:
                widths[index] = max(map(len, " ".join(column).split()), default=0)
                table.add_column(column[0], vertical="bottom", min_width=widths[index])
            else:
                table.add_column(column[0], vertical="bottom", justify="right", no_wrap=True)
        for row in self.rows:
            table.add_row(*map(Text, row))  # rich would parse a str as markup
        limit, console.width = console.width, max(console.width, sum(widths) + gap * len(widths))
        console.print(table, crop=False)
        console.width = limit
