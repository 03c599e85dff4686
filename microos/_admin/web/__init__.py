"""The admin operations over HTTP, and the web console, independently of any web framework.

Every node can serve them on loopback (`console_server.py`). `microos.http` builds its ASGI
application from the same parts.
"""
