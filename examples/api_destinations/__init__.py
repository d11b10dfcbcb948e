"""Functions that deliver events to business APIs. Only ``tryton`` was tested against a real system."""
