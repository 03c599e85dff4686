"""The kombu transport, which only sends: each of Celery's messages becomes a microos task."""

import sys
from contextlib import suppress
from datetime import UTC, datetime
from functools import cache, partial
from hashlib import sha256
from traceback import walk_stack
from typing import Any
from uuid import uuid4

from celery import signals
from kombu.transport import virtual
from kombu.utils import json
from kombu.utils.encoding import ensure_bytes

from microos._base import limits
from microos._endpoints.remote import remote
from microos.errors import (
    ConflictError,
    LimitError,
    UnavailableError,
    UncertainError,
)
from microos.integrations.celery import _control, _queues
from microos.integrations.celery._cluster import (
    URL,
    bridged_apps,
    failed_sends,
    is_our_url,
    logger,
    require_plain_url,
    with_node,
)
from microos.integrations.celery._priorities import task_priority
from microos.integrations.celery._routing import configured_queues, function_name, id_with_suffix
from microos.integrations.celery._stored import keep_hidden_in_retry, stored_message
from microos.integrations.celery._worker import WorkerStandIn
from microos.task._client.submission import GeneratedId

BEAT = "celery.apps.beat"

NO_WORKER = (
    f"`celery worker` and `celery beat` can't use {URL}, because microos runs the tasks and the "
    "schedule itself; start `microos run MODULE:APP` instead or, with Django, your web server or "
    "`manage.py microos_worker`"
)


class Channel(virtual.Channel):  # type: ignore[misc]
    def basic_publish(self, message: Any, exchange: str, routing_key: str, **_: Any) -> None:
        properties = message["properties"]
        properties["delivery_info"].update(exchange=exchange, routing_key=routing_key)
        # When kombu repeats a call that has failed, the properties still have the first tag.
        properties.setdefault("delivery_tag", uuid4().hex)

        if exchange.endswith(".pidbox"):
            _control.run_command(message)
        elif "task" in message["headers"]:
            options = self.connection.client.transport_options
            priority = task_priority(properties["priority"], options)
            try:
                for queue in sorted(self._queues_for(exchange, routing_key)):
                    _warn_if_unknown(queue)
                    send(message, queue, priority)
            except Exception:
                if (failures := failed_sends.get()) is not None:
                    failures.has_any = True
                raise
        elif "hostname" not in message["headers"]:  # That is an event, which only Flower wants.
            raise NotImplementedError(
                f"{URL} only carries Celery's tasks, in `task_protocol` 2; send other messages "
                "with `node.events`, or through another broker"
            )

    def _queues_for(self, exchange: str, routing_key: str) -> set[str]:
        if not exchange:
            return {routing_key}
        # A broker would know the bindings that its workers have declared.
        for app in bridged_apps():
            for queue in list(app.amqp.queues.values()):
                queue(self).declare()
        kind = self.typeof(exchange)
        if kind.type == "fanout":
            raise NotImplementedError(
                f"{URL} has no broadcast queues, such as {exchange!r}; use `node.publish` instead"
            )
        table = self.state.exchanges.get(exchange, {}).get("table", [])
        if queues := set(kind.lookup(table, exchange, routing_key, None)):
            return queues
        raise ValueError(
            f"no queue of the exchange {exchange!r} has the routing key {routing_key!r}, so the "
            "task would be lost; add one to `task_queues`"
        )

    # Celery waits for the replies to a remote command by consuming a queue. Nothing else can be.

    def basic_consume(self, queue: str, *arguments: Any, **keywords: Any) -> None:
        if not queue.endswith(".pidbox"):
            raise NotImplementedError(NO_WORKER)
        super().basic_consume(queue, *arguments, **keywords)

    def _get(self, queue: str, timeout: float | None = None) -> Any:
        if not queue.endswith(".pidbox"):
            raise NotImplementedError(NO_WORKER)
        if reply := _control.take_reply():
            return reply
        raise TimeoutError("there are no more replies")  # `run_command` has done the waiting.

    def _purge(self, queue: str) -> int:
        return 0 if queue.endswith(".pidbox") else _queues.purge(queue)

    def _size(self, queue: str) -> int:
        return 0 if queue.endswith(".pidbox") else _queues.length_of(queue)

    def queue_declare(self, queue: str | None = None, passive: bool = False, **options: Any) -> Any:
        if passive:  # Every queue exists, so an empty one has a length too.
            return super().queue_declare(queue, passive=True, **options)
        return _queues.DeclaredQueue(queue or f"amq.gen-{uuid4()}")


class Transport(virtual.Transport):  # type: ignore[misc]
    Channel = Channel
    driver_type = driver_name = "microos"
    polling_interval = 0.05
    connection_errors = (UnavailableError, UncertainError)
    """kombu retries these as `task_publish_retry_policy` says, and raises `OperationalError`."""

    @property
    def default_connection_params(self) -> dict[str, Any]:
        return {"hostname": ""}  # kombu would warn that it has fallen back to localhost.

    def __init__(self, client: Any, **options: Any) -> None:
        # `celery beat` only sends, so it would work, and every scheduled task would run twice. We
        # look for it on the stack, because `beat_init` can be sent before this module is loaded.
        if any(frame.f_globals.get("__name__") == BEAT for frame, _ in walk_stack(None)):
            raise NotImplementedError(NO_WORKER)
        has_address = client.port or client.userid or client.virtual_host not in (None, "", "/")
        require_plain_url("broker_url", "" if has_address else URL + (client.hostname or ""))
        super().__init__(client, **options)


def send(message: dict[str, Any], queue: str, priority: int) -> None:
    """Enqueue a message, given in the form of kombu's virtual transports."""
    headers = message["headers"]
    keep_hidden_in_retry(headers)
    body = ensure_bytes(message["body"])
    fields = {key: value for key, value in message.items() if key != "body"}
    envelope = json.dumps(fields | {"queue": queue})  # A function's name doesn't always tell.
    if (size := len(body) + len(envelope.encode())) > limits.TASK_VALUE_MAX:
        raise LimitError(
            f"the message for {headers['task']} has {size} bytes, and the limit is 1 MiB; store "
            "the data, and pass its key instead"
        )
    due = datetime.fromisoformat(headers["eta"]) if headers.get("eta") else None
    if due is not None and due.tzinfo is None:
        due = due.replace(tzinfo=UTC)
    name = function_name(headers["task"], queue)
    function = remote(name, returns=Any)

    # A task gets Celery's ID, so that `revoke` and `microos task show` can find it. But a retry or
    # a replacement has the same ID as its predecessor, and Celery doesn't deduplicate. So if that
    # ID belongs to another message, we add a digest of this one's tag.
    def enqueue(node: Any, id: str) -> bool:
        """Return whether this message is now stored under `id`."""
        tasks = node.tasks.with_options(id=GeneratedId(id), at=due, priority=priority)
        handle = tasks.enqueue(function, envelope, body)
        if handle.created or id != first_id or tag == plain_id:  # A tick's tag is its ID.
            return True
        # It may be our own earlier try, whose acknowledgment was lost.
        stored = stored_message(node, id, name)
        return stored is not None and stored[0].get("properties", {}).get("delivery_tag") == tag

    plain_id, tag = str(headers["id"]), message["properties"]["delivery_tag"]
    # Retries are numbered, so that the listing of schedules can find a tick's outcome.
    retries = headers.get("retries")
    first_id = id_with_suffix(plain_id, str(retries)) if retries else plain_id
    with suppress(ConflictError):  # The ID belongs to another function.
        if with_node(partial(enqueue, id=first_id)):
            return
    # An exchange may copy one message, and so its tag, to several queues.
    suffix = sha256(f"{tag}/{queue}".encode()).hexdigest()
    with_node(partial(enqueue, id=id_with_suffix(plain_id, suffix)))


@cache  # Once is enough.
def _warn_if_unknown(queue: str) -> None:
    apps = bridged_apps()
    if queue.endswith(".dq2") and any(app.conf.worker_direct for app in apps):
        return  # Each worker adds the queue for its own name.
    if apps and not any(queue in configured_queues(app) for app in apps):
        logger.warning(
            "no setting names the queue %r, so its tasks wait for a worker that is started with "
            "`--tasks %s`; add it to `task_queues` to let every worker run them",
            *(queue, queue),
        )


def _refuse_worker(sender: Any, **_: Any) -> None:
    if is_our_url(sender.app.conf.broker_read_url) and not isinstance(sender, WorkerStandIn):
        sys.exit(NO_WORKER)  # Celery would log any other exception, and carry on.


signals.worker_init.connect(_refuse_worker)  # A worker loads its transport before it sends this.
