"""The Django project's WSGI application, which accepts tokens."""

import os

from django.core.wsgi import get_wsgi_application

from microos.http import WsgiAuthMiddleware

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "mysite.settings")
application = WsgiAuthMiddleware(get_wsgi_application())
