"""Everything that only watches a run: log, live status, metrics, dashboard and advice."""
