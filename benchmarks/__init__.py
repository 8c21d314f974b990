"""Benchmarks. Absolute times depend on the machine, so most are also given as ratios.

README.md lists them, with the pages that use their results.
"""
