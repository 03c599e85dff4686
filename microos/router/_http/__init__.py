"""Load balancing and retries for the HTTP client adapters in `http/`."""
