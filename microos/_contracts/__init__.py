"""Contracts: what a service offers to other code bases, as a JSON document.

                                   ┌─▶ generator ─▶ typed client ─▶ `microos.testing.fake`
    Service ─▶ describe ─▶ Contract┤
                                   └─▶ changes ◀─ an earlier Contract

`service/_contract.py` collects the schemas that the endpoints have (`_endpoints/types.py`), from
which the OpenAPI document is built too. The result is a `ServiceContract`, whereas a
`TypedContract` is the codec of one endpoint.
"""
