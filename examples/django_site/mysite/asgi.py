import os

from channels.routing import ProtocolTypeRouter
from django.core.asgi import get_asgi_application
from django.utils.module_loading import import_string

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "mysite.settings")
application = ProtocolTypeRouter(
    {
        "http": get_asgi_application(),
        # Consumers can be imported only after the line above has set Django up.
        "websocket": import_string("guestbook.consumers.application"),
    }
)
