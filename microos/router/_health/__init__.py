"""Takes calls away from failing instances: circuit breakers and outlier detection."""
