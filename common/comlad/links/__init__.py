"""The `[network]` table of an experiment, and a model of a link's transfer times.

Read `link.py` first: it computes when a transfer over one link ends. `table.py` turns the
settings into links.
"""
