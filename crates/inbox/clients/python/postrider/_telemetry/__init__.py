"""The log, the status, metrics and traces."""
