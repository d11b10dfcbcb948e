"""The faults that the soak test injects, grouped by the component they affect."""
