"""Benchmarks. Absolute times depend on the machine, so most are also given as ratios."""
