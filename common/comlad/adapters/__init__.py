"""Adapters that make comlad's aggregators available in other frameworks.

The adapters share `fedavg.py`, which imports no framework.
"""
