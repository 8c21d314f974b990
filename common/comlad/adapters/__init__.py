"""Adapters that make comlad's aggregators available in other frameworks.

`flower.py` has a Flower strategy, and `nvflare.py` an NVFlare aggregator. Both use `fedavg.py`,
which imports neither framework.
"""
