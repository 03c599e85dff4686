"""The routing state of each service and endpoint, which chooses the instance for an attempt."""
