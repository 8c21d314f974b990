"""Programs for developers: fuzzers, long trials, and the recorders of expected results.

Run one from the root of the repository: PYTHONPATH=tests python -m support.tools.NAME
"""
