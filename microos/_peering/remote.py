"""Sends requests to another cluster, and says in each error whether the request may have run."""

from base64 import b64encode
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from http import HTTPStatus

from microos._base import limits
from microos._base.encoding.codec import Decoder, encode
from microos._kernel.local.runtime import Runtime
from microos._kernel.net.http_client import (
    HttpClient,
    HttpConnectError,
    HttpConnection,
    HttpRequestError,
    HttpResponse,
)
from microos._peering.checks import IN_KAFKA
from microos._peering.messages import BODY_MAX, MEDIA_TYPE, PATH, Catalog, CatalogRequest
from microos._peering.state_machine import Peering
from microos.errors import (
    LimitError,
    OverloadedError,
    RemoteProtocolError,
    UnavailableError,
    UncertainError,
)
from microos.rpc.messages import FailureFrame

CONNECT_TIMEOUT = 2.0
"""Seconds for the handshakes of TCP and TLS, which take up to three round trips."""

CATALOG_TIMEOUT = 2.0
CATALOG_MAX = 64 * limits.KIB
"""This limits what the other cluster can make us gossip."""

MESSAGE_LENGTH = 500
"""How many characters of the other cluster's explanations we pass on."""

_decode_catalog: Decoder[Catalog] = Decoder(Catalog)
_decode_failure: Decoder[FailureFrame] = Decoder(FailureFrame)


class RemoteCluster:
    """The connections to the URLs of one peering. No request is ever sent twice.

    Args:
        first_url: Selects the URL to begin with, so that members use different ones.
    """

    def __init__(self, runtime: Runtime, peering: Peering, first_url: int = 0) -> None:
        self._clock = runtime.clock
        self._peering = peering
        self._http = HttpClient(runtime, ca=peering.ca)
        self._url = first_url % len(peering.urls)
        """The index of the URL in use. It only changes when that URL fails or has no leader."""
        self._headers = {
            "authorization": "Basic " + b64encode(peering.credential.encode()).decode(),
            "content-type": MEDIA_TYPE,
        }

    def close(self) -> None:
        """Close the idle connections."""
        self._http.close()

    async def catalog(self) -> tuple[Catalog, float]:
        """Return the exports that we import, and the seconds that the round trip took."""
        try:
            connection = await self.connect()
            sent_at = self._clock.now()
            request = self._catalog_request()
            body = await self.post(connection, "catalog", request, CATALOG_TIMEOUT, CATALOG_MAX)
            catalog = self._catalog_in(body)
        except UnavailableError, UncertainError:
            self.try_next_url()
            raise
        return catalog, self._clock.now() - sent_at

    def _catalog_request(self) -> bytes:
        return encode(CatalogRequest(self._peering.services, self._peering.topics))

    def _catalog_in(self, body: bytes) -> Catalog:
        with self.decoding():
            return _decode_catalog(body)

    def try_next_url(self) -> None:
        self._url = (self._url + 1) % len(self._peering.urls)

    def missing_exports(self, catalog: Catalog, topics: Sequence[str] = ()) -> str:
        """Say which of our services and of these topics aren't exported, if there are any."""
        peering = self._peering
        if topics and catalog.has_kafka:
            return f"the topics of cluster {peering.name!r} {IN_KAFKA}"
        missing = [f"service {each!r}" for each in peering.services if each not in catalog.services]
        missing += [f"topic {each!r}" for each in topics if each not in catalog.topics]
        if not missing:
            return ""
        return (
            f"cluster {peering.name!r} doesn't export {', '.join(missing)} to this credential; "
            "add that to its `microos peering export`"
        )

    async def connect(self) -> HttpConnection:
        """Return a connection to pass to `post`, or raise `UnavailableError` if no URL accepts."""
        urls = self._peering.urls
        first = self._url
        problems = []
        for index in range(first, first + len(urls)):
            try:
                connection = await self._http.connect(urls[index % len(urls)], CONNECT_TIMEOUT)
            except HttpConnectError as error:
                problems.append(str(error))
            else:
                self._url = index % len(urls)
                return connection
        advice = "check the URL and the network"
        if any("certificate" in each for each in problems):
            advice = "check the URL's host name, or pass the issuer's certificate with --ca-file"
        raise UnavailableError(
            f"cluster {self._peering.name!r}: {'; '.join(problems)}; {advice}",
            reason="connection_lost",
        )

    async def post(
        self,
        connection: HttpConnection,
        action: str,
        body: bytes,
        timeout: float,
        size_max: int = BODY_MAX,
        on_data: Callable[[], None] | None = None,
    ) -> bytes:
        """Send a request and return the response's body. Cancelling this closes the connection.

        Raises:
            UnavailableError, LimitError: If the request was refused.
            UncertainError: If it may have been executed.
        """
        name = self._peering.name
        path = f"{connection.target.path.rstrip('/')}{PATH}/{action}"
        with self._clock.timeout(timeout):
            try:
                response = await self._http.post(
                    connection, path, self._headers, body, size_max, on_data
                )
            except HttpRequestError as error:
                message = f"cluster {name!r}: {error}"
                raise UncertainError(message, reason="connection_lost") from None
            return self._body_of(response, connection.target.authority)
        raise UncertainError(f"cluster {name!r} didn't respond within {timeout:.3g} s")

    def _body_of(self, response: HttpResponse, host: str) -> bytes:
        """Return a successful response's body, or raise. `UncertainError` means it may have run."""
        name = self._peering.name
        status = response.status
        if response.media_type == MEDIA_TYPE and status == HTTPStatus.OK:
            return response.body
        if response.media_type == MEDIA_TYPE:
            with self.decoding():
                failure = _decode_failure(response.body[: limits.RPC_FRAME_MAX])
            message = f"cluster {name!r} refused the request: {failure.message[:MESSAGE_LENGTH]!r}"
            if failure.error == OverloadedError.__name__:  # This mustn't open a circuit.
                raise OverloadedError(message, reason="shed")
            raise UnavailableError(message, reason="connection_lost")

        # Without our media type, the response is from a proxy or an unrelated server.
        problem = f"cluster {name!r}: {host} responded with status {status}"
        if status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE:
            raise LimitError(f"{problem}; raise its proxy's limit on the size of requests")
        if status >= HTTPStatus.INTERNAL_SERVER_ERROR:
            # A proxy says this too if it has lost the response of a request that was executed.
            raise UncertainError(f"{problem}; check its proxy and nodes", reason="connection_lost")
        problem += ", but not as the HTTP API of microos would; check the URL and its path"
        if status >= HTTPStatus.MULTIPLE_CHOICES:  # A redirect or a 4xx, so nothing has run.
            raise UnavailableError(problem, reason="connection_lost")
        raise UncertainError(problem, reason="connection_lost")

    @contextmanager
    def decoding(self) -> Iterator[None]:
        """Turn the error about a malformed response into an `UncertainError`."""
        try:
            yield
        except RemoteProtocolError as error:
            problem = str(error)[:MESSAGE_LENGTH]
            raise UncertainError(
                f"cluster {self._peering.name!r} sent an invalid response: {problem!r}",
                reason="connection_lost",
            ) from None
