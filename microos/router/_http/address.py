"""Translates between a service's URLs and those of an instance, as a reverse proxy does.

    http://catalog/items  ◀──▶  http://10.0.0.7:8080/v1/items

The HTTP client only ever sees the left side. To the client, a service is therefore one origin, and
its own rules decide which redirects keep their credentials and cookies.

Threads: any.
"""

import re
from collections.abc import Iterable
from urllib.parse import SplitResult, unquote, urljoin, urlsplit

from microos.discovery._instance import Instance

DEFAULT_PORTS = {"http": 80, "https": 443}


class InstanceAddress:
    """The URL of a request, both as the application wrote it and on one instance."""

    def __init__(self, requested: SplitResult, base_url: str) -> None:
        self._requested = _without_userinfo(requested)
        self._base = _without_userinfo(urlsplit(base_url))
        self._prefix = self._base.path.rstrip("/")
        path = self._prefix + (requested.path or "/")
        self.url = self._base._replace(path=path, query=requested.query).geturl()

    def translate_location(self, location: str) -> str:
        """Rewrite a redirect to this instance so that it names the service instead.

        The header stays as it is if the client would resolve it to the right URL anyway.
        """
        try:
            target = self._translate(urlsplit(urljoin(self.url, location))).geturl()
            is_unchanged = urljoin(self._requested.geturl(), location) == target
        except ValueError:
            return location  # The client reports a malformed URL in its own way.
        return location if is_unchanged else target

    def _translate(self, target: SplitResult) -> SplitResult:
        requested = self._requested
        routed = target._replace(scheme=requested.scheme, netloc=requested.netloc)
        if _origin(target) == _origin(self._base) and self._is_below_base(target.path):
            return routed._replace(path=target.path.removeprefix(self._prefix) or "/")
        if _origin(target) == ("https", requested.hostname, DEFAULT_PORTS["https"]):
            # Clients keep credentials on an upgrade, but we may not be mounted for that scheme, and
            # they would go to whichever host has this name in DNS.
            return routed
        return target

    def translate_cookie(self, header: str) -> str:
        """Return a `Set-Cookie` header whose scope is the service instead of the instance.

        `Path` loses the instance's base path. A `Domain` that covers the instance is dropped,
        because it wouldn't match the service's name, and the client would reject the cookie.
        """
        cookie, *attributes = header.split(";")
        parts = [cookie]
        for attribute in attributes:
            name, _, value = attribute.strip().partition("=")
            if name.lower() == "path" and self._is_below_base(value):
                parts.append(f" {name}={value.removeprefix(self._prefix) or '/'}")
            elif name.lower() != "domain" or not self._is_in_domain(value):
                parts.append(attribute)
        return ";".join(parts)

    def _is_below_base(self, path: str) -> bool:
        if self._prefix and _has_parent_segment(path):
            return False
        return f"{path}/".startswith(f"{self._prefix}/")

    def _is_in_domain(self, domain: str) -> bool:
        return f".{self._base.hostname}".endswith(f".{domain.lower().lstrip('.')}")


def check_path(path: str, instances: Iterable[Instance]) -> None:
    """Raise `ValueError` if a request's path could lead out of an instance's base path."""
    if not _has_parent_segment(path):
        return
    for instance in instances:
        if urlsplit(instance.url).path.strip("/"):
            raise ValueError(
                f"the request to {instance.service!r} was not sent: its path could lead out of "
                "the service's base path; remove the '..' segment"
            )


def _has_parent_segment(path: str) -> bool:
    # Some servers decode a path first, take a backslash for a slash, or ignore `;parameters`.
    return ".." in re.split(r"[/\\;]", unquote(path))


def _origin(url: SplitResult) -> tuple[str, str | None, int | None]:
    return url.scheme, url.hostname, url.port or DEFAULT_PORTS.get(url.scheme)


def _without_userinfo(url: SplitResult) -> SplitResult:
    return url._replace(netloc=url.netloc.rpartition("@")[2])
