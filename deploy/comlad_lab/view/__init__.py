"""The commands that look at a run: `comlad watch`, `report`, `track` and `page`."""
