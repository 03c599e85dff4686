"""The app's management commands, under the name that Django looks for."""
