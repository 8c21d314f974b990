"""Differential privacy against the server: secret noise, and a ledger of the spent budget.

Read `protection.py` first. The mechanism and its accountant are in `comlad.rounds.privacy`.
"""
