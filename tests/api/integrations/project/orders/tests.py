from contextlib import suppress

from django.contrib.auth.models import Group
from django.core.cache import cache
from django.core.files.uploadedfile import SimpleUploadedFile
from django.db import transaction
from django.test import TestCase, TransactionTestCase
from django.utils.functional import SimpleLazyObject

import microos
from microos.integrations.django import _testing, enqueue_on_commit, node
from microos.integrations.django._task_backend import signals
from microos.testing import run_tasks, skip_delays
from orders import tasks

_testing.START_TIMEOUT = 60.0  # These tasks all have a worker, however slow the machine is.


def groups():
    return sorted(Group.objects.values_list("name", flat=True))


class InTransactionTest(TestCase):
    def test_the_cluster_is_private(self):
        self.assertIsNone(cache.get("owner"))
        cache.clear()

    def test_tasks_share_the_transaction_and_have_run_when_enqueue_returns(self):
        Group.objects.create(name="mine")

        node.tasks.enqueue(tasks.add_group, "async")
        self.assertEqual(groups(), ["async", "mine"])
        self.assertEqual(node.tasks.enqueue(tasks.group_names).result(), ["async", "mine"])
        result = tasks.count_groups.enqueue()
        result.refresh()
        self.assertEqual(result.return_value, 2)

    def test_a_task_that_enqueues_itself_does_not_wait_for_its_own_capacity(self):
        node.tasks.enqueue(tasks.add_pages, 3)

        self.assertEqual(groups(), ["page 1", "page 2", "page 3"])

    def test_tasks_that_enqueue_each_other_do_not_wait_for_their_own_capacity(self):
        node.tasks.enqueue(tasks.fetch_page, 3)

        self.assertEqual(groups(), ["page 1", "page 2", "page 3"])

    def test_compensations_have_run_when_enqueue_returns(self):
        for saga in (tasks.book, tasks.book_async):
            result = saga.enqueue()

            self.assertEqual(groups(), ["released", "sorry"])
            self.assertIn("no funds", node.tasks.get(result.id).status().error)
            Group.objects.all().delete()

    def test_a_faulty_receiver_does_not_change_the_outcome_of_a_task(self):
        seen = []

        def receive(task_result, **details):
            seen.append(task_result.status)
            raise ZeroDivisionError

        signals.task_finished.connect(receive)
        self.addCleanup(signals.task_finished.disconnect, receive)
        with self.assertLogs("django.dispatch"):
            result = tasks.describe.enqueue()
        result.refresh()

        self.assertEqual((seen, result.status), (["SUCCESSFUL"], "SUCCESSFUL"))

    def test_an_argument_that_celery_would_pickle_gets_advice(self):
        for argument, advice in (
            (Group(name="mine"), "primary key"),
            (SimpleUploadedFile("orders.csv", b""), "save the file"),
            (SimpleLazyObject(Group), "request.user.pk"),
        ):
            with self.assertRaisesRegex(TypeError, advice):
                enqueue_on_commit(tasks.ship, argument)

    def test_a_task_does_not_outlive_its_test(self):
        with transaction.atomic():
            # This is how `TestCase` marks a test's own block.
            transaction.get_connection().atomic_blocks[-1]._from_testcase = True
            handle = node.tasks.enqueue(tasks.add_group, "late", delay=3600)

        skip_delays(node)

        with self.assertRaisesRegex(microos.RejectedError, "this task has ended"):
            handle.result()


class OnCommitTest(TransactionTestCase):
    databases = frozenset({"default", "archive"})

    def assert_groups(self, expected):
        run_tasks(node)
        self.assertEqual(groups(), expected)

    def test_only_committed_work_is_enqueued(self):
        with transaction.atomic():
            enqueue_on_commit(tasks.add_group, "kept", id="kept")
            with suppress(ZeroDivisionError), transaction.atomic():
                enqueue_on_commit(tasks.add_group, "rolled back")
                raise ZeroDivisionError
            with self.assertRaises(microos.RejectedError):
                node.tasks.get("kept").status()
        self.assert_groups(["kept"])

    def test_the_arguments_are_those_at_the_time_of_the_call(self):
        names = ["early"]
        with transaction.atomic():
            enqueue_on_commit(tasks.add_groups, names, more=names)
            names.append("late")
        self.assert_groups(["early"])

    def test_every_database_must_commit(self):
        with suppress(ZeroDivisionError), transaction.atomic("archive"):
            with transaction.atomic():
                enqueue_on_commit(tasks.add_group, "rolled back")
            raise ZeroDivisionError
        enqueue_on_commit(tasks.add_group, "without a transaction")
        self.assert_groups(["without a transaction"])

    def test_wrong_arguments_roll_the_transaction_back(self):
        for task, arguments in [(tasks.add_group, ()), (tasks.describe, (object(),))]:
            with self.assertRaises(TypeError), transaction.atomic():
                Group.objects.create(name="orphan")
                enqueue_on_commit(task, *arguments)
        self.assert_groups([])
