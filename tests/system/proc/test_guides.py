"""Runs the scripts and commands in the guides against real servers."""

import json
import os
import re
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import microos
from microos import blocking
from tests.support.environments import (
    Environment,
    clean_environment,
    environment_with,
    matching,
    requirements_by_section,
)
from tests.support.guides import DOCS, GUIDES, ROOT, TOP_TO_BOTTOM, Folder, blocks, commands
from tests.support.processes import TIMEOUT, eventually

pytestmark = [pytest.mark.proc, pytest.mark.slow]
CELERY = "../coming-from/celery.md"
CELERY_REFERENCE = "../reference/celery.md"
STOP_TIMEOUT = 20.0
"""In seconds. An idle machine needs less than one, and gunicorn kills its workers after 30."""

AIOHTTP = """\
import microos.aio
from aiohttp import web

stock = microos.Service("stock")


@stock.rpc
async def take(item: str, count: int) -> int:
    shelves = microos.current_node().kv.bucket("shelves", int, durable=True)
    return await shelves.update(item, lambda left: left - count, initial=100)


async def order(request: web.Request) -> web.Response:
    node = microos.current_node()
    async with node.sync.lock("orders"):
        return web.json_response({"left": await node.call(take, request.match_info["item"], 1)})


async def join(app: web.Application):
    async with microos.aio.open(stock, client=True):
        yield


app = web.Application()
app.router.add_post("/orders/{item}", order)
app.cleanup_ctx.append(join)
web.run_app(app, host="127.0.0.1", port=8000)
"""


@pytest.fixture(scope="module")
def observer(tmp_path_factory: pytest.TempPathFactory) -> Iterator[blocking.Node]:
    """A member that holds the data and observes clients joining and leaving."""
    settings = microos.Settings.local(name="observer", data_dir=tmp_path_factory.mktemp("data"))
    with blocking.open(settings=settings) as node:
        node.wait_ready(TIMEOUT)
        yield node


@pytest.fixture
def folder(tmp_path: Path, observer: blocking.Node) -> Iterator[Folder]:
    folder = Folder(tmp_path, observer.address)
    yield folder
    folder.close()


def clients(node: blocking.Node) -> dict[str, str]:
    """Return the state of all clients that the node has seen, by name."""
    return {m.name: m.state.name for m in node.members() if m.is_client}


GUNICORN_BLOG = "gunicorn blog:app --config python:microos.integrations.gunicorn"

SERVERS = [
    ("docs/guides/fastapi.md", "uvicorn", "--loop asyncio", ({"item": "a"},)),
    ("docs/guides/fastapi.md", "uvicorn", "--loop uvloop", ({"item": "b"},)),
    ("docs/guides/flask.md", "gunicorn", "", ("c", 1)),
    ("docs/guides/flask.md", "gunicorn", "--preload --worker-class gthread --threads 4", ("d", 1)),
    ("", "python shop.py", "", ("g", 1)),
]


@pytest.mark.parametrize(
    ("page", "program", "options", "arguments"),
    SERVERS,
    ids=lambda value: value if isinstance(value, str) else None,
)
def test_a_web_server_joins_calls_is_called_and_leaves(
    page: str,
    program: str,
    options: str,
    arguments: tuple[Any, ...],
    folder: Folder,
    observer: blocking.Node,
) -> None:
    if page:
        guide = Path(page).name
        folder.install(page)
        if "uvloop" in options:  # The guide doesn't need it, but many deployments have it.
            folder.environment |= environment_with("microos[fastapi,http]", "uvloop").variables
        folder.write({n: c for n, c in blocks(guide, "python").items() if n.endswith(".py")})
        command, request = commands(guide, program)[0], commands(guide, "curl")[0]
        folder.environment["MICROOS_CLIENT"] = "true"  # `test_workers.py` covers embedded mode.
    else:
        folder.environment |= environment_with("aiohttp").variables
        folder.write({"shop.py": AIOHTTP})
        command, request = program, "curl -X POST localhost:8000/orders/book"
    before = clients(observer)
    observer.kv.bucket("shelves", int, durable=True).delete("book")

    server = folder.serve(f"{command} {options}")
    first = eventually(lambda: folder.run(request), f"{command} responds: {folder.log}")
    second = folder.run(request)

    assert [json.loads(response)["left"] for response in (first, second)] == [99, 98], folder.log
    take = microos.remote("stock.take", returns=int)
    assert observer.call(take, *arguments) == 99
    joined = clients(observer).keys() - before.keys()
    assert joined
    started = time.monotonic()
    server.send_signal(signal.SIGTERM)
    server.wait(TIMEOUT)
    assert time.monotonic() - started < STOP_TIMEOUT, folder.log
    states = clients(observer)
    assert {states[name] for name in joined} == {"LEFT"}, folder.log
    assert "Traceback" not in folder.log


@pytest.mark.parametrize(
    ("guide", "section", "command"),
    [
        ("flask.md", "Rate limits, caching and sessions", GUNICORN_BLOG),
        ("fastapi.md", "Rate limits", "uvicorn limited:app"),
    ],
    ids=["flask", "fastapi"],
)
def test_workers_share_a_rate_limit(guide: str, section: str, command: str, folder: Folder) -> None:
    folder.install(f"docs/guides/{guide}", section)
    folder.write(blocks(guide, "python"))
    folder.environment |= {"MICROOS_DATA_DIR": "data", "FLASK_SECRET_KEY": "-"}
    del folder.environment["MICROOS_NODE"]

    folder.serve(f"{command} --workers 2")
    eventually(lambda: folder.run("curl -if localhost:8000/microos/health/ready"), "it is ready")
    like = "curl -X POST -b jar -c jar -o body -w '%{http_code}' localhost:8000/likes"

    assert [folder.run(like) for _ in range(5)] == ["200", "200", "200", "429", "429"], folder.log


@pytest.mark.parametrize("page", ["fastapi.md", "../../README.md"])
def test_the_fastapi_guides_test_leaves_the_servers_data_alone(
    page: str, folder: Folder, tmp_path: Path
) -> None:
    folder.install("docs/guides/fastapi.md", "Testing your application")
    folder.write(blocks("fastapi.md", "python") | {"shop.py": blocks(page, "python")["shop.py"]})
    folder.environment["MICROOS_DATA_DIR"] = str(tmp_path / "data")

    assert "1 passed" in folder.run("pytest --basetemp tmp")
    assert not (tmp_path / "data").exists()


@pytest.mark.parametrize("with_reference", [False, True], ids=["alone", "with its reference"])
def test_the_django_guide_turns_a_new_project_into_a_cluster(
    folder: Folder, with_reference: bool
) -> None:
    folder.install("docs/guides/django.md", "The outbox")
    text = (GUIDES / "django.md").read_text(encoding="utf-8")
    if with_reference:
        folder.install("docs/reference/django.md", "Django's own task API")
        text += (DOCS / "reference/django.md").read_text(encoding="utf-8")
    del folder.environment["MICROOS_NODE"]
    folder.environment["MICROOS_DATA_DIR"] = "data"
    folder.run("django-admin startproject mysite . && python manage.py startapp orders")
    files = re.findall(r"```python\n# (\S+)\n(.*?)```", text, re.DOTALL)
    additions = [code for name, code in files if name == "mysite/settings.py"]
    settings = "".join([folder.run("cat mysite/settings.py"), *additions])
    folder.write({**dict(files), "mysite/settings.py": settings})
    place, count = commands("django.md", "curl")

    assert "OK" in folder.run(commands("django.md", "python manage.py makemigrations")[0])
    assert "\nOK\n" in folder.run("python manage.py test 2>&1")
    server = folder.serve(commands("django.md", "gunicorn")[0])
    assert eventually(lambda: folder.run(place), "the server is up") == place.partition("# ")[2]
    eventually(lambda: folder.run(count) == count.partition("# ")[2], "the task has run")
    server.send_signal(signal.SIGTERM)
    assert server.wait(TIMEOUT) == 0
    assert "Traceback" not in folder.log


@pytest.mark.parametrize(
    ("page", "output"),
    [("docs/coming-from/celery.md", "5\n"), ("docs/reference/celery.md", "ordered 5 of book\n")],
    ids=["celery", "native"],
)
def test_a_celery_task_and_its_native_counterpart(folder: Folder, page: str, output: str) -> None:
    guide = f"../../{page}"
    folder.install(page)
    folder.write(blocks(guide, "python"))
    del folder.environment["MICROOS_NODE"]

    worker = folder.start(commands(guide, "microos run")[0])
    [enqueue] = commands(guide, "MICROOS_DATA_DIR")

    assert eventually(lambda: folder.run(enqueue), "a worker is up") == output
    worker.send_signal(signal.SIGTERM)
    assert worker.wait(TIMEOUT) == 0, folder.log


REPORTS = """
reports = microos.Service("reports")


@reports.task
def write(title: str) -> str:
    return title.upper()
"""

WRITE_REPORT = """\
import microos.blocking

with microos.blocking.open(client=True) as node:
    print(node.tasks.enqueue(microos.remote("reports.write", returns=str), "may").result())
"""


@pytest.mark.parametrize(
    ("page", "program"),
    [("docs/reference/flask.md", "gunicorn"), ("docs/reference/fastapi.md", "uvicorn")],
    ids=["flask", "fastapi"],
)
def test_separate_workers_join_a_site_as_clients(
    page: str, program: str, folder: Folder, tmp_path: Path
) -> None:
    """The guides prescribe `--client`, because the site has a service that these workers lack."""
    guide = Path(page).name
    site = requirements_by_section(page)[""]
    folder.environment |= environment_with(*site, "microos[celery]").variables
    folder.environment["MICROOS_DATA_DIR"] = str(tmp_path / "shop-data")
    del folder.environment["MICROOS_NODE"]
    shop = blocks(guide, "python")["shop.py"] + REPORTS
    folder.write(blocks(CELERY, "python") | {"shop.py": shop, "write.py": WRITE_REPORT})

    server = folder.serve(commands(guide, program)[0])
    eventually(lambda: folder.run(commands(guide, "curl")[0]), "the site is up")
    celery = folder.start(f"{commands(CELERY, 'microos run')[0]} --client")
    native = folder.start("microos run shop:reports --client")

    assert folder.run(commands(CELERY, "MICROOS_DATA_DIR")[0]) == "5\n", folder.log
    assert folder.run("python write.py") == "MAY\n", folder.log
    for process in (celery, native, server):
        process.send_signal(signal.SIGTERM)
        process.wait(TIMEOUT)
    assert "Traceback" not in folder.log


def test_a_celery_task_uses_the_store(folder: Folder, observer: blocking.Node) -> None:
    folder.install("docs/reference/celery.md", "Keeping Celery's workers")
    folder.write(blocks(CELERY_REFERENCE, "python"))
    # Use Celery's file system broker instead of Redis, with one directory for input and output.
    folder.run("mkdir data_in && ln -s data_in data_out")
    worker, task = [
        line.replace("celery -A tasks", "celery -A tasks -b filesystem://").rstrip(" &")
        for line in commands(CELERY_REFERENCE, "celery")
    ]
    before = clients(observer)

    shelves = observer.kv.bucket("shelves", int, durable=True)
    shelves.delete("book")

    process = folder.start(worker)
    assert folder.run(task), folder.log

    eventually(lambda: shelves.get("book") == 5, f"the task has run: {folder.log}")
    joined = clients(observer).keys() - before.keys()
    # With this broker, Celery itself takes 5 s to exit, so don't wait for it.
    process.send_signal(signal.SIGTERM)
    left = dict.fromkeys(joined, "LEFT")
    eventually(lambda: clients(observer).items() >= left.items(), f"the node left: {folder.log}")


def test_the_trio_application_runs_until_sigterm(folder: Folder) -> None:
    folder.install("docs/guides/trio.md")
    folder.write(blocks("trio.md", "python"))
    del folder.environment["MICROOS_NODE"]

    assert folder.run("python restock.py") == "left: 110\n"
    process = folder.start(commands("trio.md", "microos run")[0])

    eventually(lambda: "front_end=trio" in folder.log, f"the service is ready: {folder.log}")
    process.send_signal(signal.SIGTERM)
    assert process.wait(TIMEOUT) == 0, folder.log


def test_the_tests_of_the_guide_pass(folder: Folder) -> None:
    folder.install(
        "docs/guides/testing.md",
        "Authentication and authorization",
        "Delayed tasks and cron schedules",
        "Real processes and whole applications",
    )
    tests = blocks("testing.md", "python")
    folder.write({**tests, "shop.py": blocks("flask.md", "python")["shop.py"]})

    command = f"pytest -q -p no:cacheprovider {' '.join(tests)} 2>&1 | tail -1"
    found = folder.run(command, timeout=4 * TIMEOUT)  # This is a whole suite, not one command.

    assert re.match("9 passed", found), found


SHOP = """\
```sh
export MICROOS_SECRET="$(microos keygen)"
export MICROOS_DATA_DIR=data
```
```python
from shop.orders import service as orders
from shop.stock import service as stock
```
"""
"""The services and data that the operator commands refer to."""

ELSEWHERE = re.compile(
    r"top +#|--follow|event tail"  # These run until interrupted.
    r"|^api|API|AUTH|ID|VERSION|[0-9a-f]{32}|secret-file|ring force-remove|--db |microos run "
    r"|^MICROOS|db adopt"
    r"|event \S+ mailer|microos forget"  # `test_remedies.py`
)
"""Commands that other tests cover with their own arguments."""


def operation_page() -> str:
    """Return the commands of the everyday tasks. `test_operations.py` runs the procedures."""
    index = (DOCS / "runbooks" / "README.md").read_text(encoding="utf-8")
    pages = re.findall(r"\]\((.+?)\)", index.partition("## Everyday tasks")[2])
    found = [code for page in pages for code in blocks(f"../runbooks/{page}", "sh").values()]
    lines = "".join(found).replace("\\\n", "").splitlines()
    chosen = [line for line in lines if not ELSEWHERE.search(line)]
    assert len(chosen) > 40
    return "\n".join([SHOP, "```sh", *chosen, "```", ""])


def test_documented_code_prints_the_documented_output(tmp_path: Path) -> None:
    pages: dict[Environment, list[Path]] = {}
    for page in matching(*TOP_TO_BOTTOM):
        environment = clean_environment(page, *requirements_by_section(page))
        pages.setdefault(environment, []).append(ROOT / page)

    for environment, paths in pages.items():
        run_pages(environment, paths, tmp_path)


def test_the_commands_of_the_everyday_tasks_work(tmp_path: Path) -> None:
    page = tmp_path / "operations.md"
    page.write_text(operation_page())

    run_pages(clean_environment("examples/shop/README.md"), [page], tmp_path)


def run_pages(environment: Environment, pages: list[Path], folder: Path) -> None:
    paths = f"{ROOT}:{ROOT / 'examples' / 'shop'}"
    result = subprocess.run(
        [environment.python, "-m", "tests.system.proc.pages", *pages],
        cwd=folder,
        env={**os.environ, **environment.variables, "PYTHONPATH": paths},
        capture_output=True,
        text=True,
        timeout=10 * TIMEOUT,
        check=False,
    )

    # The runner prints the name of each page as it starts on it.
    assert result.returncode == 0, result.stdout + result.stderr + (folder / "log").read_text()
    assert result.stdout.splitlines() == [str(page) for page in pages]


PATCHES = {
    "gevent": "import gevent.monkey; gevent.monkey.patch_all()",
    "eventlet": "import select; del select.epoll  # as eventlet does",
}


@pytest.mark.parametrize("library", PATCHES)
@pytest.mark.linux("epoll")
def test_a_process_without_epoll_names_the_alternatives(library: str, folder: Folder) -> None:
    folder.environment |= environment_with("gevent").variables
    folder.write(
        {"shop.py": f"{PATCHES[library]}\nimport microos.blocking\nmicroos.blocking.open()"}
    )

    message = folder.run("python shop.py 2>&1 | tail -1")

    assert message.startswith("microos.errors.SettingsError: microos requires select.epoll")
    assert "use threaded workers (gunicorn -k gthread)" in message
