"""Rerun a random sample of each report's published runs.

The exit status is 1 if a run differs, and 2 if no run could be checked.
"""

import argparse
import logging
import math
import os
import random
import sys
from collections import Counter
from collections.abc import Sequence

from support.tools.published_runs.check import Agreement, check_report
from support.tools.published_runs.reports import PublishedReport, find_reports

_MAX_DETAILS = 12


def main(reports: Sequence[PublishedReport], arguments: Sequence[str]) -> int:
    """Check the reports that the command line selects, and return the exit status."""
    parser = argparse.ArgumentParser(
        prog="python -m support.tools.published_runs", description=__doc__
    )
    parser.add_argument(
        "topics", nargs="*", help="topics or reports, such as audits/audits-rare (default: all)"
    )
    parser.add_argument("--runs", type=int, default=2, help="runs per report (default: 2)")
    parser.add_argument("--seed", type=int, help="selects the sample (default: a new seed)")
    parser.add_argument(
        "--max-seconds", type=float, default=math.inf, help="draw no run that took longer"
    )
    options = parser.parse_args(arguments)

    if options.runs < 1:
        parser.error("--runs must be at least 1")
    topics = sorted({report.topic for report in reports})
    for name in options.topics:
        if not any(name in (report.topic, report.name) for report in reports):
            parser.error(f"{name} is not a topic or a report; the topics are {', '.join(topics)}")
    wanted = set(options.topics or topics)
    selected = [report for report in reports if wanted & {report.topic, report.name}]

    seed = random.randrange(10**6) if options.seed is None else options.seed
    print(f"sample seed: {seed}")
    agreements: dict[PublishedReport, Counter[Agreement]] = {}
    for report in selected:
        print(f"\n{report.name}", flush=True)
        agreements[report] = Counter()
        for result in check_report(report, options.runs, seed, options.max_seconds):
            agreements[report][result.agreement] += 1
            print(f"  {result.agreement:14}{result.text}", flush=True)
            for line in result.details[:_MAX_DETAILS]:
                print(f"{'':18}{line}")
            if len(result.details) > _MAX_DETAILS:
                print(f"{'':18}and {len(result.details) - _MAX_DETAILS} more")

    _print_summary(agreements, seed)
    if any(counts["differs"] for counts in agreements.values()):
        return 1
    return 0 if any(map(_is_checked, agreements.values())) else 2


def _is_checked(counts: Counter[Agreement]) -> bool:
    return counts.total() > counts["not checked"]


def _print_summary(agreements: dict[PublishedReport, Counter[Agreement]], seed: int) -> None:
    agreeing = sum(counts["agrees"] for counts in agreements.values())
    inconclusive = [report for report, counts in agreements.items() if counts["inconclusive"]]
    unchecked = [report for report, counts in agreements.items() if not _is_checked(counts)]
    differing = [report for report, counts in agreements.items() if counts["differs"]]

    print(f"\nruns that agree: {agreeing} (sample seed {seed})")
    _print_reports("inconclusive", inconclusive)
    _print_reports("not checked", unchecked)
    _print_reports("differs", differing)
    for topic in sorted({report.topic for report in differing}):
        print(f"to recompute {topic}, run make results-{topic}")


def _print_reports(agreement: Agreement, reports: Sequence[PublishedReport]) -> None:
    if reports:
        print(f"{agreement}: {', '.join(report.name for report in reports)}")


if __name__ == "__main__":
    os.environ["OMP_NUM_THREADS"] = "1"  # as in the scripts' run.sh; threads affect rounding
    logging.disable(logging.WARNING)  # many published runs show a setting that deserves a warning
    sys.exit(main(find_reports(), sys.argv[1:]))
