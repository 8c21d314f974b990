"""The dashboard, which shows runs in a browser, either live or as a saved dashboard.html."""
