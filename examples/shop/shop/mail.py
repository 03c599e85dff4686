"""The mail service, which confirms each order and asks for a review a few days later."""

from pydantic import BaseModel

import microos
from microos import log
from shop.models import Order

service = microos.Service("mail", version="1.0")
logger = log.get(__name__)


class MailConfig(BaseModel):
    """Change it at run time, as in `microos config set mail.review_delay 5`."""

    review_delay: float = 3 * 24 * 3600


@service.task(attempts=10, timeout=30.0)
async def send(to: str, subject: str) -> None:
    """Log the mail. A real shop would pass it to its mail provider here."""
    logger.info("mail sent", to=to, subject=subject)


@service.on("order.placed", group="mail", durable=True)
async def confirm(order: Order) -> None:
    """An event can arrive twice, but the IDs ensure that each mail is enqueued only once."""
    node = microos.current_node()
    delay = node.config.value("mail", MailConfig).current.review_delay
    logger.info("confirming", order=order.id)
    now = node.tasks.with_options(id=f"confirm-{order.id}")
    await now.enqueue(send, order.customer, f"Thank you for order {order.id}")
    later = node.tasks.with_options(id=f"review-{order.id}", delay=delay)
    await later.enqueue(send, order.customer, f"How do you like your {order.item}?")
