"""Measure the bytes of real connections, and pass them to the ledger."""
