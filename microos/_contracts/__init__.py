"""Contracts: what a service offers to other code bases, as a JSON document.

                                   ┌─▶ generator ─▶ typed client ─▶ `microos.testing.fake`
    Service ─▶ describe ─▶ Contract┤
                                   └─▶ changes ◀─ an earlier Contract

A contract collects the schemas that the endpoints already have (`_endpoints/types.py`), and from
which the OpenAPI document is built too.
"""
