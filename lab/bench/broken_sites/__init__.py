"""Measure how often the summary names a broken site, and how often it names a healthy one."""
