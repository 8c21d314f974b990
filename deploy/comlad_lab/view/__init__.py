"""The commands that display a run: `comlad watch`, `report`, `track` and the dashboard."""
