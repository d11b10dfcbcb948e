"""Records the application's changes with triggers, and turns them into a sync's events."""
