"""Rerun a random sample of each report's published runs. Exits with status 1 on a difference."""

import argparse
import logging
import math
import os
import random
import sys
from collections import Counter
from collections.abc import Sequence
from typing import get_args

from bench.published_runs.check import Outcome, check_report
from bench.published_runs.reports import Report, find_reports

_MAX_DETAILS = 12


def main(reports: Sequence[Report], arguments: Sequence[str]) -> int:
    """Check the reports that the command line selects, and return the exit status."""
    parser = argparse.ArgumentParser(prog="python -m bench.published_runs", description=__doc__)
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
    outcomes: dict[Report, Counter[Outcome]] = {}
    for report in selected:
        print(f"\n{report.name}", flush=True)
        outcomes[report] = Counter()
        for finding in check_report(report, options.runs, seed, options.max_seconds):
            outcomes[report][finding.outcome] += 1
            print(f"  {finding.outcome:14}{finding.text}", flush=True)
            for line in finding.details[:_MAX_DETAILS]:
                print(f"{'':18}{line}")
            if len(finding.details) > _MAX_DETAILS:
                print(f"{'':18}and {len(finding.details) - _MAX_DETAILS} more")

    _print_summary(outcomes, seed)
    return int(any(counts["differs"] for counts in outcomes.values()))


def _print_summary(outcomes: dict[Report, Counter[Outcome]], seed: int) -> None:
    agreeing = sum(counts["agrees"] for counts in outcomes.values())
    print(f"\nruns that agree: {agreeing} (sample seed {seed})")
    for outcome in get_args(Outcome):
        names = [report.name for report, counts in outcomes.items() if counts[outcome]]
        if names and outcome != "agrees":
            print(f"{outcome}: {', '.join(names)}")

    for topic in sorted({report.topic for report, counts in outcomes.items() if counts["differs"]}):
        print(f"to recompute {topic}, run make results-{topic}")


if __name__ == "__main__":
    os.environ["OMP_NUM_THREADS"] = "1"  # as in the scripts' run.sh; threads affect rounding
    logging.disable(logging.WARNING)  # many published runs show a setting that deserves a warning
    sys.exit(main(find_reports(), sys.argv[1:]))
