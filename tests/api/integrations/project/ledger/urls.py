from contextlib import suppress
from datetime import timedelta

from django.db import transaction
from django.http import JsonResponse
from django.urls import path
from django.utils import timezone

from ledger import tasks
from microos.integrations.django import node


def succeed(request):
    tasks.add_all("request")
    with suppress(ValueError), transaction.atomic():
        tasks.add_all("savepoint")
        raise ValueError
    tasks.parent.enqueue()
    return JsonResponse({})


def fail(request):
    tasks.add_all("failed request")
    raise ValueError("the view fails")


@transaction.non_atomic_requests
async def asynchronous(request):
    return JsonResponse((await tasks.theirs.aenqueue("async")).id, safe=False)


@transaction.non_atomic_requests
def later(request):
    """Ask for a result in the moment after its commit."""
    run_after = timezone.now() + timedelta(days=1)
    with transaction.atomic():
        result = tasks.theirs.using(run_after=run_after, priority=7).enqueue("tomorrow")
    result.refresh()
    found = tasks.theirs.get_result(result.id)
    status = node.tasks.get(result.id).status()
    is_on_time = abs(status.due - run_after.timestamp()) < 0.01
    return JsonResponse([found.status, found.args, status.priority, is_on_time], safe=False)


urlpatterns = [path(view.__name__, view) for view in (succeed, fail, asynchronous, later)]
