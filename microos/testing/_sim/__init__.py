"""The deterministic simulator: virtual time, a lossy network and processes that crash."""
