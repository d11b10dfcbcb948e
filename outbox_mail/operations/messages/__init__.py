"""Find, inspect, requeue and cancel messages."""
