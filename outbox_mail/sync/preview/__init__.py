"""Says what a sync would do, without writing anything."""
