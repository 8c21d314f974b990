"""Rerun a random sample of the published runs, and compare them with their rows.

A *report* is a CSV file of published results, with one row per run. `check.py`
checks one report. `reports.py` finds the reports and repeats their runs, and `comparison.py` has
the tolerances.
"""
