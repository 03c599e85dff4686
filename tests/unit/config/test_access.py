"""Who may change a built-in config document."""

from unittest.mock import MagicMock, call

import pytest

from microos._base.security.scopes import ADMIN
from microos.config._access import require_write


@pytest.mark.parametrize(
    ("name", "operation", "scope"),
    [
        ("routes", "route", "microos:route:write"),
        ("routes@billing", "route", "microos:route:write"),
        ("unknown", "config.set", ADMIN),
    ],
)
def test_a_built_in_document_requires_the_scope_of_its_operation(
    name: str, operation: str, scope: str
) -> None:
    access = MagicMock()

    require_write(access, "microos", name)

    assert access.mock_calls == [call.require_scope(operation, scope)]
