import json
import os

from django.core.management import BaseCommand
from orders.tasks import linger

from microos._base.process.platform import process_info
from microos._hosting.workers.siblings import live_processes
from microos._node.internals import features_of
from microos.integrations.django import node


class Command(BaseCommand):
    def handle(self, *arguments, **options):
        import mysite.wsgi  # noqa: F401 - creating a handler doesn't make a command a server
        from django.conf import settings

        node.tasks.enqueue(linger, timeout=60)
        features = features_of(node._opened())
        processes = live_processes(settings.MICROOS["DATA_DIR"])
        workers = {each.pid for each in processes if each.role == "worker"}
        parents = {process_info(pid).parent_pid for pid in workers}
        report = {
            "is_client": features.kernel.settings.client and os.getpid() not in workers,
            "is_worker": features.host.is_worker,
            "has_master": bool(workers & parents),
        }
        self.stdout.write(json.dumps(report))
