"""Helpers that many tests share: samples, fakes, and drivers for real processes."""
