"""Asks a group of Sentinels which Redis server is the primary.

A Sentinel that is cut off along with the old primary goes on naming it, and that server goes on
accepting writes, which it will discard when it rejoins. So we ask every Sentinel, and believe the
one with the highest configuration epoch, as they do among themselves.

Source: the Redis documentation, "Sentinel client spec" and "High availability with Redis Sentinel".
"""

from collections.abc import Mapping, Sequence
from typing import Any

import redis
from redis.exceptions import NoPermissionError

from microos.errors import SettingsError, UnavailableError
from microos.kv._engines.redis_connections import (
    Address,
    NotExecutedError,
    RedisPool,
    UntrustedServerError,
)

SENTINEL_PORT = 26379

TIMEOUT = 1.0
"""Seconds to wait for one Sentinel. It often fails along with the primary, and the operations that
are waiting for the new address mustn't spend their whole timeout on it.
"""


class Sentinels:
    """The Sentinels that monitor one primary. All methods are thread-safe.

    Args:
        name: The name under which they know the primary.
        options: The primary's options for `RedisPool`.
        login: The `username` and `password` of the Sentinels, if the URL has any.
    """

    def __init__(
        self,
        name: str,
        addresses: Sequence[Address],
        options: Mapping[str, Any],
        login: Mapping[str, str],
    ) -> None:
        self._name = name
        only_for_primary = ("db", "username", "password", "client_name")
        common = {key: options[key] for key in options if key not in only_for_primary}
        common |= {"socket_timeout": TIMEOUT, "socket_connect_timeout": TIMEOUT}
        # Sentinels usually have no password or the primary's, and reject one that they don't need.
        primary_login = {key: options[key] for key in ("username", "password") if key in options}
        logins = [login] if login else [{}, primary_login]
        self._pools = [
            [RedisPool(address, {**common, **each}) for each in logins] for address in addresses
        ]
        """For each Sentinel, a pool for each way to log in, starting with the last that worked."""

    def find_primary(self) -> Address:
        """Return the primary's address.

        Raises:
            SettingsError: If every Sentinel rejects the URL.
            UnavailableError: If no Sentinel names the primary for any other reason.
        """
        answers = []
        errors: list[SettingsError | UnavailableError] = []
        for index in range(len(self._pools)):
            try:
                answers.append(self._ask(index))
            except redis.RedisError as error:
                errors.append(self._translate(error, self._pools[index][0].address))
        if answers:
            _, primary = max(answers, key=lambda answer: answer[0])
            return primary
        # One Sentinel that is set up wrongly mustn't stop a start while the others are down.
        raise next((each for each in errors if isinstance(each, UnavailableError)), errors[0])

    def _ask(self, index: int) -> tuple[int, Address]:
        """Return the epoch and the primary that one Sentinel knows."""
        pools = self._pools[index]
        for pool in pools:
            try:
                answer = self._ask_pool(pool)
            except redis.RedisError as error:
                if pool is pools[-1] or not _is_denial(error):
                    raise
            else:
                break
        self._pools[index] = [pool, *(each for each in pools if each is not pool)]
        return answer

    def _ask_pool(self, pool: RedisPool) -> tuple[int, Address]:
        # Only the second command names the new primary as soon as it has been promoted.
        queries = ("MASTER", "GET-MASTER-ADDR-BY-NAME")
        replies = pool.run([("SENTINEL", query, self._name) for query in queries])
        for reply in replies:
            if isinstance(reply, Exception):
                raise reply
        fields, (host, port) = replies
        epoch = fields[fields.index(b"config-epoch") + 1]
        return int(epoch), (host.decode(), int(port))

    def _translate(self, error: Exception, address: Address) -> SettingsError | UnavailableError:
        cause = error.cause if isinstance(error, NotExecutedError) else error
        text = "the Sentinel {}:{}".format(*address)
        if isinstance(cause, UntrustedServerError):
            return SettingsError([str(error)])
        if _is_denial(error):
            remedy = (
                "check the URL's sentinel_username and sentinel_password, and that the user may "
                "run +sentinel|master +sentinel|get-master-addr-by-name"
            )
        elif isinstance(cause, redis.ResponseError) and "No such master" in str(cause):
            remedy = "check the URL's `sentinel`, which must be the name in `sentinel monitor`"
        elif isinstance(cause, redis.ResponseError) and "unknown command" in str(cause):
            remedy = "with `sentinel`, the URL's host and seeds must be Sentinels"
        else:
            return UnavailableError(f"{text} can't name the primary: {str(error).rstrip('.')}")
        return SettingsError([f"{text} rejected this client ({error}); {remedy}"])

    def close(self) -> None:
        for pools in self._pools:
            for pool in pools:
                pool.close()


def _is_denial(error: Exception) -> bool:
    cause = error.cause if isinstance(error, NotExecutedError) else error
    return isinstance(cause, redis.AuthenticationError | NoPermissionError)
