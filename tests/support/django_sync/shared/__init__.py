"""The app whose tables all tenants share."""
