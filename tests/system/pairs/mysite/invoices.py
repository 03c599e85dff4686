"""The shop's invoices, as a Celery application.

                        ┌─▶ goods (retries once) ─┐
    order.shipped ──▶ bill                        ├─▶ invoice, whose result the judge reads
                        └─▶ postage ──────────────┘

Only the site's processes import this module. In the tests' own, every Django project would find it.
"""

from typing import Any

from celery import Celery, chord

import microos

app = Celery("invoices")
app.conf.broker_url = app.conf.result_backend = "microos://"

billing = microos.Service("billing")


@billing.on("order.shipped", group="billing", durable=True)
def bill(order_id: str) -> None:
    body = invoice.s().set(task_id=f"invoice-{order_id}")
    chord([goods.s(order_id), postage.s(order_id)])(body)


@app.task(bind=True)
def goods(self: Any, order_id: str) -> str:
    if not self.request.retries:  # So the chord's first part finishes last.
        raise self.retry(countdown=1)
    return f"goods for {order_id}"


@app.task
def postage(order_id: str) -> str:
    return f"postage for {order_id}"


@app.task
def invoice(lines: list[str]) -> str:
    return ", ".join(lines)
