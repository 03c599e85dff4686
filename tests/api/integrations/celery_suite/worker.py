"""The application that the worker serves, configured like the one in Celery's session fixture."""

from importlib import import_module

from celery import Celery

URL = "microos://"

app = Celery("celery.tests", broker=URL, backend=URL, include=["t.integration.tasks"])
app.conf.update(
    accept_content=["json"],
    result_extended=True,
    task_create_missing_queues=False,
    timezone="UTC",
    worker_concurrency=1,  # Some tests rely on the order in which their tasks run.
)
app.set_default()
app.register_task(import_module("t.integration.tasks").ClassBasedAutoRetryTask)
