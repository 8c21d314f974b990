"""The text that a run shows in a terminal: its log, its progress and its closing lines."""
