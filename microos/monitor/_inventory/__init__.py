"""The replicated list of the services and voters that should be running."""
