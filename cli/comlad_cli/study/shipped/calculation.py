"""The report of a calculation, which checks claims without training."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from comlad.system.files import to_csv, write_file
from comlad_cli.output.figures import StyledFigure
from comlad_cli.output.tables import Table
from comlad_cli.study.shipped.verdicts import PaperFinding


@dataclass(frozen=True, slots=True)
class Calculation:
    """The results of a calculation, and the text of its report.

    Args:
        name: The stem of the report's file name.
        title: The heading of the report and of its figure.
        setting: The conditions of the calculation, in plain text.
        findings: The claims that it checks.
        rows: The rows of results.csv.
        draw: Draws the figure, without a heading.
        remarks: The blocks of Markdown that follow the figure.
    """

    name: str
    title: str
    setting: str
    findings: Sequence[PaperFinding]
    rows: Sequence[Mapping[str, Any]]
    draw: Callable[[], StyledFigure]
    remarks: Sequence[str]

    def write(self, out: Path) -> None:
        """Write the numbers, the figure and the Markdown report to a directory."""
        write_file(out / "results.csv", to_csv(self.rows))

        figure = self.draw()
        figure.add_heading(self.title, self.setting)
        figure.save_reproducibly(out / "curves.png")

        write_file(out / f"{self.name}.md", self.page())

    def page(self) -> str:
        """The report in Markdown."""
        rows = [
            [str(finding.statement), "yes" if finding.holds else "**no**", finding.evidence]
            for finding in self.findings
        ]
        blocks = [
            f"# {self.title}",
            self.setting,
            Table(["claim", "holds", "calculated"], rows, text_columns=3).to_markdown(),
            f"![{self.title}](curves.png)",
            *self.remarks,
        ]
        return "\n\n".join(blocks) + "\n"

    def print(self) -> None:
        """Print whether each claim holds."""
        for finding in self.findings:
            print(f"{'holds' if finding.holds else 'FAILS'}  {finding.statement}")
