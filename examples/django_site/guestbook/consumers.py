from channels.generic.websocket import AsyncWebsocketConsumer
from channels.routing import URLRouter
from django.urls import path


class NewsConsumer(AsyncWebsocketConsumer):
    """Passes on what any process sends to the group."""

    groups = ["readers"]

    async def news(self, message: dict[str, str]) -> None:
        await self.send(message["text"])


application = URLRouter([path("news", NewsConsumer.as_asgi())])
