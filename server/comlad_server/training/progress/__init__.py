"""Record closed rounds, keep the best model, and judge the run."""
