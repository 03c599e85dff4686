from django.contrib.auth.decorators import login_required
from django.db import transaction
from django.http import HttpRequest, HttpResponse
from django.shortcuts import redirect, render
from django.views.decorators.cache import cache_page
from limits import parse
from limits.strategies import MovingWindowRateLimiter

from guestbook.models import Entry
from guestbook.tasks import publish
from microos.integrations.django import enqueue_on_commit
from microos.integrations.limits import MicroosStorage

limiter = MovingWindowRateLimiter(MicroosStorage())


@login_required
def sign(request: HttpRequest) -> HttpResponse:
    if request.method != "POST":
        return render(request, "guestbook/sign.html")
    if not limiter.hit(parse("3/minute"), "sign", request.user.username):
        return HttpResponse("That's enough for this minute.", status=429)
    with transaction.atomic():
        entry = Entry.objects.create(author=request.user, text=request.POST["text"][:200])
        enqueue_on_commit(publish, entry.pk)
    return redirect("/")


@cache_page(60)
def entries(request: HttpRequest) -> HttpResponse:
    published = Entry.objects.filter(is_published=True).select_related("author").order_by("pk")
    return render(request, "guestbook/entries.html", {"entries": published})
