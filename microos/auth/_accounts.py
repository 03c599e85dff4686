"""`node.auth.accounts`: the accounts of users and services, and their validation."""

from collections.abc import Collection, Mapping

import msgspec

from microos._base import limits
from microos._base.addresses.urls import redact_url, split_url
from microos._base.failures.exceptions import MultiStepChange
from microos._base.failures.excerpts import quoted
from microos._base.python.arguments import require_str
from microos._base.security.scopes import ADMIN, SCOPE, SIGN_UP, check_scope_name
from microos._kernel.execution.handle import Handle, any_thread
from microos._kernel.kernel import Kernel
from microos.auth import _passwords as passwords
from microos.auth._driver import AuthDriver
from microos.auth._log import TIMEOUT
from microos.auth._messages import (
    CreateAccount,
    DeleteAccount,
    StoredAccount,
    UpdateAccount,
    require_name,
)
from microos.auth._secrets import AccountCredentials
from microos.errors import ConflictError, LimitError, RejectedError, UnauthorizedError

ACCOUNT_READ = "microos:account:read"


class Account(msgspec.Struct, frozen=True):
    """A user, a service, or an OAuth client through which users log in.

    Example:
        >>> _ = await node.auth.accounts.create("billing", scopes=["orders:read"])
        >>> account = node.auth.accounts.get("billing")
        >>> account.scopes, account.is_user
        (('orders:read',), False)
    """

    name: str
    """The account's unique name, in lowercase."""
    scopes: tuple[str, ...]
    """The scopes that the account's own tokens may carry."""
    login_scopes: tuple[str, ...]
    """The scopes that the account may request for the users who log in through it."""
    redirects: tuple[str, ...]
    """The redirect URIs that the account may use as an OAuth client."""
    metadata: Mapping[str, str]
    """Custom claims that are copied into the account's tokens."""
    has_secret: bool
    """Whether the account has a secret.

    A public client has no secret, and can obtain tokens only on behalf of the users who log in
    through it.
    """
    is_user: bool
    """Whether the account belongs to a person, who authenticates on the login page."""
    is_disabled: bool
    """Whether the account is disabled, in which case it cannot authenticate."""
    version: int
    """A counter that increases with every change to the account."""


class Accounts(Handle):
    """The cluster's accounts, available as `node.auth.accounts`. Don't instantiate it.

    Every node holds a replica, so reads need no I/O. Writes go through the Raft log and can raise
    `NoQuorumError`, `UncertainError` or `OverloadedError`. If a write is cancelled, it may or may
    not take effect.

    Example:
        >>> secret = await node.auth.accounts.create("billing", scopes=["orders:read"])
        >>> (await node.auth.accounts.authenticate("billing", secret)).name
        'billing'
        >>> await node.auth.accounts.delete("billing")
    """

    def __init__(self, kernel: Kernel, driver: AuthDriver) -> None:
        self._driver = driver
        self._access = kernel.access
        self._log = driver.log
        self._state_machine = driver.log.state_machine

    @any_thread
    def list(self) -> tuple[Account, ...]:
        """Return all accounts, sorted by name."""
        self._access.require_scope("account.list", ACCOUNT_READ)
        accounts = tuple(self._state_machine.accounts.values())
        return tuple(sorted(map(without_secret, accounts), key=lambda account: account.name))

    @any_thread
    def get(self, name: str) -> Account:
        """Return an account by name.

        Args:
            name: The account's name, which is case-insensitive.

        Raises:
            ConflictError: If there is no such account (`absent`).
        """
        self._access.require_scope("account.list", ACCOUNT_READ)
        return without_secret(self._stored(name))

    def _stored(self, name: str) -> StoredAccount:
        account = self._state_machine.accounts.get(require_name(name))
        if account is None:
            raise ConflictError(f"account {name!r} does not exist", reason="absent")
        return account

    async def create(
        self,
        name: str,
        *,
        secret: str | None = None,
        scopes: Collection[str] = (),
        user: bool = False,
        redirects: Collection[str] = (),
        login_scopes: Collection[str] = (),
        metadata: Mapping[str, str] | None = None,
        timeout: float = TIMEOUT,
    ) -> str:
        """Create an account and return its secret. The cluster stores only the secret's hash.

        Where scopes are checked, signing up a user needs `microos:account:signup` and each of the
        scopes that the user receives. An account that isn't a user, or that has metadata, redirect
        URIs, login scopes or a `microos:` scope, needs `microos:admin`.

        Args:
            name: A unique, case-insensitive name of up to 255 letters, digits and `._-@`.
            secret: The password or client secret, which is random by default. An empty string
                creates a public client, such as a single-page application, through which users can
                log in.
            scopes: The scopes that the account's tokens may carry; none by default. The scope
                `microos:admin` grants access to all admin operations.
            user: Whether the account belongs to a person who uses the login page. Defaults to
                false.
            redirects: The redirect URIs that this client may use: HTTPS, or HTTP on localhost.
            login_scopes: The scopes that this client may request for its users; none by default.
                The client's own tokens never carry them.
            metadata: String claims to copy into the account's tokens.
            timeout: Seconds to wait for the change to be committed. Defaults to 5.

        Raises:
            ConflictError: If the name is taken (`exists`).
            UnauthorizedError: If this process's account lacks one of those scopes.
            RejectedError: If the secret is easy to guess (`weak_password`), or the voters have no
                data directory (`no_data_dir`).
            ValueError: If an argument is invalid, which includes such a secret.
        """
        account = with_checked_properties(
            StoredAccount(require_name(name), is_user=user),
            scopes=scopes,
            login_scopes=login_scopes,
            redirects=redirects,
            metadata=metadata,
        )
        self._authorize_creation(account)

        if secret is None:
            # This subclass of `str` marks a secret as random, so that it needs no slow hash.
            secret = passwords.GeneratedSecret(self._driver.new_secret())
        account_with_hash = await self._with_secret(account, secret)
        command = CreateAccount(self._log.audit_context(), account_with_hash)
        await self._log.submit(command, timeout)
        return str(secret)  # The caller gets a plain string, never a `GeneratedSecret`.

    async def update(
        self,
        name: str,
        *,
        secret: str | None = None,
        scopes: Collection[str] | None = None,
        redirects: Collection[str] | None = None,
        login_scopes: Collection[str] | None = None,
        metadata: Mapping[str, str] | None = None,
        disabled: bool | None = None,
        timeout: float = TIMEOUT,
    ) -> None:
        """Change an account. Properties that you leave as None are unchanged.

        The account's tokens are invalidated immediately if you change its secret, remove a scope or
        disable the account.

        Args:
            name: The account's name.
            secret: A new password or client secret.
            scopes: The new set of scopes, which replaces the current one.
            redirects: The new set of redirect URIs.
            login_scopes: The new set of scopes that this client may request for its users.
            metadata: The new claims to copy into the account's tokens.
            disabled: True to disable the account, or false to enable it again.
            timeout: Seconds to wait for the change to be committed. Defaults to 5.

        Raises:
            ConflictError: If there is no such account (`absent`), or if the account was modified
                concurrently.
            RejectedError: If the change would leave an enforced policy without an administrator.
            RejectedError: If the secret is easy to guess (`weak_password`).
            ValueError: If an argument is invalid, which includes such a secret.
        """
        self._access.require_scope("account.update", ADMIN)
        current = self._stored(name)

        # Build the whole new account from the current one and the changes.
        account = with_checked_properties(
            current,
            scopes=current.scopes if scopes is None else scopes,
            login_scopes=current.login_scopes if login_scopes is None else login_scopes,
            redirects=current.redirects if redirects is None else redirects,
            metadata=current.metadata if metadata is None else metadata,
        )
        if disabled is not None:
            account = msgspec.structs.replace(account, is_disabled=disabled)
        if secret is not None:
            account = await self._with_secret(account, secret)

        if is_administrator(current) and not is_administrator(account):
            self._require_other_admin(current.name)

        # Existing tokens must not keep any access that this change takes away.
        ends_tokens = secret is not None or bool(disabled) or _loses_a_scope(current, account)
        # The account still has the version that we read, so a concurrent change makes this fail.
        command = UpdateAccount(self._log.audit_context(), account, ends_tokens)
        await self._log.submit(command, timeout)

    async def delete(self, name: str, *, timeout: float = TIMEOUT) -> None:
        """Delete an account, invalidate its tokens, and remove the instances that it registered.

        Args:
            name: The account's name.
            timeout: Seconds to wait for the change to be committed. Defaults to 5.

        Raises:
            ConflictError: If there is no such account (`absent`).
            RejectedError: If this would leave an enforced policy without an administrator.
        """
        self._access.require_scope("account.delete", ADMIN)
        name = require_name(name)
        self._require_other_admin(name)
        await self._log.submit(DeleteAccount(self._log.audit_context(), name), timeout)
        with MultiStepChange(
            f"account {name!r} was deleted, but its instances may still need `microos deregister`"
        ):
            await self._driver.deregister_owner(name, timeout)

    async def authenticate(
        self, name: str, secret: str, *, address: str | None = None, user: bool | None = None
    ) -> Account:
        """Check an account's credentials, and return the account if they are correct.

        An unknown name takes as long to reject as a wrong secret, so timing doesn't reveal which
        accounts exist.

        Args:
            name: The account's name.
            secret: The password or client secret to check.
            address: The IP address of the client that sent the secret, or any other string that
                identifies it. After ten failed attempts on an account, a client is limited to one
                attempt every ten seconds. By default, it is the address of the current web
                request's client, taking `http.trusted_proxies` into account. Outside a web request,
                all calls without an address count as one client.
            user: True to accept only a user's account, or false to accept only the others. By
                default, any account is accepted.

        Raises:
            UnauthorizedError: If the name or the secret is wrong (`invalid_client`).
            OverloadedError: If there have been too many failed attempts (`rate_limit`).
        """
        require_str("name", name)
        address = self._driver.secrets.client_address(address)
        credentials = AccountCredentials(name, secret, address, is_user=user)
        return without_secret(await self._driver.secrets.authenticate(credentials))

    async def recover(self, name: str, proof: bytes, *, timeout: float = TIMEOUT) -> str:
        """Grant an account the `microos:admin` scope and a new secret, and return that secret.

        Use this method to regain access after all administrators' secrets have been lost.

        Args:
            name: The account to recover. It is created if it doesn't exist.
            proof: Proof of knowledge of the cluster secret, as computed by `microos account
                recover`.
            timeout: Seconds to wait for the change to be committed. Defaults to 5.

        Raises:
            UnauthorizedError: If the proof is invalid (`unauthenticated`).
        """
        if not passwords.verify_recovery_proof(self._driver.issuer.keyring(), name, proof):
            raise UnauthorizedError(
                f"cannot recover account {name!r}: incorrect cluster secret",
                reason="unauthenticated",
            )
        # The proof takes the place of the scope that these changes would otherwise need.
        with self._access.exempt():
            current = self._state_machine.accounts.get(require_name(name))
            if current is None:
                return await self.create(name, scopes=[ADMIN], timeout=timeout)
            secret = self._driver.new_secret()
            scopes = {*current.scopes, ADMIN}
            generated = passwords.GeneratedSecret(secret)
            await self.update(
                name, secret=generated, scopes=scopes, disabled=False, timeout=timeout
            )
        return secret

    def _authorize_creation(self, account: StoredAccount) -> None:
        """Raise `UnauthorizedError` unless the current actor may create an account.

        Whoever creates an account knows its secret, and so gains whatever the account has. Short of
        `microos:admin`, it can therefore only pass on its own application scopes. It can't set
        metadata either, because handlers trust those claims just as they trust scopes.
        """
        has_platform_scope = any(scope.lower().startswith("microos:") for scope in account.scopes)
        has_extras = account.redirects or account.login_scopes or account.metadata
        if not account.is_user or has_platform_scope or has_extras:
            self._access.require_scope("account.create", ADMIN)
            return
        for scope in (SIGN_UP, *account.scopes):
            self._access.require_scope("account.create", scope)
        count = len(self._state_machine.accounts)
        is_nearly_full = count >= limits.SIGN_UP_ACCOUNTS_MAX
        if is_nearly_full and not self._access.has_scope("account.create", ADMIN):
            raise LimitError(
                f"the cluster has {count} accounts, and the remaining ones are "
                "reserved for administrators to create; delete unused accounts",
                reason="count",
            )

    def _require_other_admin(self, name: str) -> None:
        """Raise `RejectedError` if the policy is enforced and this is its only administrator."""
        accounts = self._state_machine.accounts.values()
        admins = [account.name for account in accounts if is_administrator(account)]
        if self._state_machine.mode == "enforce" and admins == [name]:
            raise RejectedError(
                f"{name!r} is the last account with the scope {ADMIN!r}, so this change would "
                "lock out all administrators; grant the scope to another account first"
            )

    async def _with_secret(self, account: StoredAccount, secret: str) -> StoredAccount:
        """Return a copy of the account that stores the hash of `secret`."""
        if isinstance(secret, passwords.GeneratedSecret):
            hash = passwords.hash_generated(secret)
        elif secret or account.is_user:
            hash = await self._driver.secrets.hashed(account.name, secret)
        else:
            hash = ""  # This is a public client.
        return msgspec.structs.replace(account, secret=hash)


def without_secret(stored: StoredAccount) -> Account:
    """Return the account without its secret hash, so that it is safe to log or serialize."""
    return Account(
        name=stored.name,
        scopes=stored.scopes,
        login_scopes=stored.login_scopes,
        redirects=stored.redirects,
        metadata=dict(stored.metadata),
        has_secret=bool(stored.secret),
        is_user=stored.is_user,
        is_disabled=stored.is_disabled,
        version=stored.version,
    )


def _loses_a_scope(old: StoredAccount, new: StoredAccount) -> bool:
    lost_scopes = set(old.scopes) - set(new.scopes)
    lost_login_scopes = set(old.login_scopes) - set(new.login_scopes)
    return bool(lost_scopes or lost_login_scopes)


def with_checked_properties(
    account: StoredAccount,
    *,
    scopes: Collection[str],
    login_scopes: Collection[str],
    redirects: Collection[str],
    metadata: Mapping[str, str] | None,
) -> StoredAccount:
    """Validate the given properties and return a copy of the account with them applied."""
    require_list("scopes", scopes)
    require_list("redirects", redirects)
    require_list("login_scopes", login_scopes)
    for scope in (*scopes, *login_scopes):
        if not SCOPE.fullmatch(scope):
            raise ValueError(f"expected a scope such as orders:write, got {quoted(scope)}")
        check_scope_name(scope)
    for redirect in redirects:
        check_redirect(redirect)

    changed = msgspec.structs.replace(
        account,
        scopes=tuple(sorted(set(scopes))),
        login_scopes=tuple(sorted(set(login_scopes))),
        redirects=tuple(sorted(set(redirects))),
        metadata=dict(sorted((metadata or {}).items())),
    )
    return _checked_against_schema(changed)


def _checked_against_schema(account: StoredAccount) -> StoredAccount:
    """Return a copy of the account, or raise `ValueError` if a field's type or length is wrong."""
    try:
        # msgspec checks these only when it decodes, so make a round trip.
        return msgspec.convert(msgspec.to_builtins(account), StoredAccount)
    except msgspec.ValidationError as error:
        raise ValueError(f"account {account.name!r}: {error}") from error


def require_list(argument: str, values: Collection[str] | None) -> None:
    """Reject a bare string, which would otherwise be treated as a collection of characters."""
    if isinstance(values, str):
        raise TypeError(f"{argument} must be a list of strings, got the string {quoted(values)}")


def check_redirect(url: str) -> None:
    """Raise `ValueError` unless a redirect URI uses HTTPS, or HTTP on the loopback interface."""
    parts = split_url(url)
    is_local = parts.scheme == "http" and parts.hostname in ("localhost", "127.0.0.1", "::1")
    if not (parts.scheme == "https" or is_local) or not parts.hostname or parts.fragment:
        raise ValueError(
            f"a redirect URL must start with https:// or http://localhost, got {redact_url(url)!r}"
        )


def is_administrator(account: StoredAccount) -> bool:
    """Return whether this account can authenticate and then change the policy."""
    return ADMIN in account.scopes and bool(account.secret) and not account.is_disabled


def read_account(accounts: Accounts, name: str) -> Account:
    """Like `Accounts.get`, for operations with a scope of their own, such as `policy.explain`."""
    return without_secret(accounts._stored(name))
