"""The states that a process keeps for its devices, so that a restarted process can continue."""
