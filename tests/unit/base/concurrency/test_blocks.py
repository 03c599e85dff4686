"""A generator that holds a span, a user or log fields, and ends during another request."""

import asyncio
import logging
from contextlib import (
    AbstractAsyncContextManager,
    ExitStack,
    asynccontextmanager,
    contextmanager,
    nullcontext,
)
from contextvars import Context

import pytest
import trio

import microos
from microos._base.security.actors import acts_for_itself
from microos.auth import Identity, acting_as, current_identity


def trace_id():
    header = microos.trace.headers().get("traceparent")
    return header and header.split("-")[1]


def user():
    identity = current_identity()
    return identity and identity.name


def log_fields():
    records = []
    handler = logging.Handler()
    handler.emit = records.append
    logger = logging.getLogger("blocks")
    logger.addHandler(handler)
    try:
        microos.log.get("blocks").error("where")
    finally:
        logger.removeHandler(handler)
    return records[0].msg.fields or None


BLOCKS = {
    "span": (microos.span, trace_id),
    "user": (lambda name: acting_as(Identity(name, frozenset())), user),
    "fields": (lambda name: microos.log.context(**{name: True}), log_fields),
}


def enter(stack, block):
    """Enter a block in a function, where `acting_as` can't see that a generator holds it."""
    stack.enter_context(block("ann"))


def rows(block):
    with ExitStack() as stack:
        enter(stack, block)
        yield


@pytest.mark.parametrize(
    "end", [lambda generator: generator.close(), list], ids=["close", "finish"]
)
@pytest.mark.parametrize("kind", BLOCKS)
def test_a_generator_that_ends_late_leaves_the_next_request_alone(kind, end):
    block, read = BLOCKS[kind]

    def requests():
        generator = rows(block)
        with block("ann"):
            next(generator)
        with block("bob"):
            end(generator)
            during = read()
        return during, read()

    def expected():
        with block("bob"):
            return read()

    during, after = Context().run(requests)

    assert during is not None
    assert kind == "span" or during == Context().run(expected)
    assert after is None


def test_spans_stay_in_their_trace_when_an_abandoned_generator_around_them_is_closed():
    def requests():
        generator = rows(microos.span)
        next(generator)
        with microos.span("bob"):
            before = trace_id()
            generator.close()
            assert trace_id() == before
        assert trace_id() is None

    Context().run(requests)


def test_a_closed_generator_does_not_give_a_user_the_privileges_of_the_service():
    def requests():
        generator = rows(BLOCKS["user"][0])
        next(generator)
        with acting_as(Identity("bob", frozenset())):
            generator.close()
            assert user() == "bob"
            assert not acts_for_itself()

    Context().run(requests)


def test_a_generator_that_is_closed_in_turn_restores_the_outer_span():
    def request():
        with microos.span("outer"):
            before = microos.trace.headers()
            generator = rows(microos.span)
            next(generator)
            generator.close()
            assert microos.trace.headers() == before

    Context().run(request)


async def break_out(block):
    """Leave an async generator, which asyncio then closes in a task of its own."""
    closed = asyncio.Event()

    async def stream():
        try:
            with ExitStack() as stack:
                enter(stack, block)
                yield
        finally:
            closed.set()

    async for _ in stream():
        break
    await closed.wait()


def test_a_break_from_an_async_generator_does_not_merge_later_traces():
    async def requests():
        with microos.span("bob"):
            before = microos.trace.headers()
            await break_out(microos.span)
            assert microos.trace.headers() == before
        assert trace_id() is None
        await break_out(microos.span)
        assert trace_id() is None

    Context().run(asyncio.run, requests())


def test_a_user_block_ends_after_a_break_from_an_async_generator():
    block, _ = BLOCKS["user"]

    async def request():
        with block("bob"):
            await break_out(block)
        assert acts_for_itself()

    Context().run(asyncio.run, request())


as_user = BLOCKS["user"][0]


@contextmanager
def wrapped(name):
    with ExitStack() as stack:
        stack.enter_context(as_user(name))
        yield


def holding(name):
    with as_user(name):
        yield


@contextmanager
def delegating(name):
    yield from holding(name)


@asynccontextmanager
async def wrapped_async(name):
    with as_user(name):
        yield


def in_the_body(block):
    with block("ann"):
        yield


def in_a_handler(block):
    with nullcontext(), block("ann"), nullcontext():
        try:
            raise KeyError
        except KeyError:
            yield from [1]


def on_a_stack(block):
    with ExitStack() as stack:
        stack.enter_context(block("ann"))
        yield


@pytest.mark.parametrize("block", [as_user, wrapped, delegating])
@pytest.mark.parametrize("generator", [in_the_body, in_a_handler, on_a_stack])
def test_a_generator_may_not_yield_as_a_user(generator, block):
    with as_user("bob"):
        with pytest.raises(RuntimeError, match=rf"{generator.__name__}\(\) could yield"):
            next(generator(block))
        assert user() == "bob"


async def test_an_async_generator_may_not_yield_as_a_user():
    async def direct():
        with as_user("ann"):
            yield

    async def indirect():
        async with wrapped_async("ann"):
            yield

    for generator in (direct, indirect):
        with pytest.raises(RuntimeError, match="could yield"):
            await anext(generator())
        assert acts_for_itself()


@pytest.mark.parametrize("block", [as_user, wrapped, delegating])
def test_a_generator_may_act_as_a_user_between_its_yields(block):
    def users():
        with nullcontext():
            for name in ("ann", "bob"):
                with block(name):
                    seen = [*(user() for _ in range(1))]
                yield seen

    assert [(seen, user()) for seen in users()] == [(["ann"], None), (["bob"], None)]


async def test_an_async_generator_may_await_as_a_user():
    class Session(AbstractAsyncContextManager):
        async def __aenter__(self):
            with as_user("eve"):
                return user()

        async def __aexit__(self, *_):
            pass

    async def users():
        async with Session() as first:
            yield first
            async with wrapped_async("ann"):
                await trio.lowlevel.checkpoint()
                second = user()
            yield second

    assert [name async for name in users()] == ["eve", "ann"]


@pytest.fixture
def logged_in():
    with as_user("ann"):
        yield


async def test_a_fixture_and_a_context_manager_pass_their_identity_on(logged_in):
    @asynccontextmanager
    async def as_bob():
        with as_user("bob"):
            yield

    assert user() == "ann"
    async with as_bob():
        assert user() == "bob"
    with wrapped("eve"):
        assert user() == "eve"
