from django.conf import settings
from django.db import transaction
from django.test import SimpleTestCase, TestCase, TransactionTestCase

from ledger import tasks
from microos.integrations.django import node
from microos.testing import run_tasks

EFFECTS = settings.BASE_DIR / "effects"


def effects():
    """Return and forget what the tasks have done. Events aren't waited for, so they don't count."""
    lines = EFFECTS.read_text().splitlines() if EFFECTS.exists() else []
    EFFECTS.write_text("")
    return sorted(each for each in lines if not each.endswith(":event"))


class InTransactionTest(TestCase):
    def test_the_outbox_is_bypassed(self):
        with self.captureOnCommitCallbacks(execute=True) as callbacks:
            tasks.add_all("a")
            self.assertEqual(effects(), ["a:theirs"])

        self.assertEqual(len(callbacks), 3)
        self.assertEqual(effects(), ["a:on_commit", "a:ours"])
        self.assertIn("a", [each.value for each in node.events.search("entry.added")])


class CommittingTest(TransactionTestCase):
    def test_only_committed_tasks_run(self):
        with transaction.atomic():
            tasks.add_all("dropped")
            transaction.set_rollback(True)
        with transaction.atomic():
            result = tasks.add_all("b")

        run_tasks(node)

        self.assertEqual(effects(), ["b:on_commit", "b:ours", "b:theirs"])
        result.refresh()
        self.assertEqual(result.return_value, "b:theirs")


class WithoutDatabaseTest(SimpleTestCase):
    def test_a_task_needs_no_database(self):
        tasks.theirs.enqueue("c")

        run_tasks(node)

        self.assertEqual(effects(), ["c"])
