"""Whether to retry a failed call, and the budget that prevents retry storms."""
