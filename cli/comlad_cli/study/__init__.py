"""Studies: sweep an experiment over named axes and seeds, and report tables, figures and claims.

An *axis* maps *labels* to overrides of the experiment. A *variant* is one combination of labels,
with one label from each axis. A *run* trains one variant with one seed.
"""
