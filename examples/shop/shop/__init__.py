"""A small shop: a web gateway and the services `orders`, `stock` and `mail`."""
