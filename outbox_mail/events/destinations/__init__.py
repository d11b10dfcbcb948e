"""Event destinations: their configuration and transports."""
