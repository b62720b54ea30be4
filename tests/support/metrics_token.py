"""The token with which tests read `/metrics`, in their own process and from the servers that they start."""

METRICS_TOKEN = "a-token-of-metrics-only"
SCRAPER = {"Authorization": f"Bearer {METRICS_TOKEN}"}
