"""The sample project runs only in subprocesses, because Django's settings are process-wide."""

collect_ignore = ["project"]
