"""Studies: sweep an experiment over named axes and seeds, and report tables, figures and claims.

An *axis* maps *labels* to overrides of the experiment. A *variant* is one combination of labels,
with one label from each axis. A *run* trains one variant with one seed.

Read `command.py` first: it reads a study (`file.py`), computes its missing runs (`runner.py`)
and writes the report (`report.py`). The built-in studies are in `shipped/`.
"""
