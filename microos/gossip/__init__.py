"""A sans-I/O core for gossip-based cluster membership (SWIM with Lifeguard)."""
