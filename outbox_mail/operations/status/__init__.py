"""Status reports on queues, processes and providers."""
