"""Summaries of the stored tasks leave out what the caller may not read."""

from unittest.mock import Mock

from microos.task._client.inspector import TaskInspector, TaskReading
from microos.task._records.summary import TaskCounts


async def test_a_summary_names_only_the_functions_that_the_caller_may_read() -> None:
    store = Mock()
    store.kernel.access.may_see = lambda permission, name: name == "mailer.send"
    readable = TaskCounts("mailer.send", has_workers=True)
    hidden = TaskCounts("payroll.pay", has_workers=True)

    class Inspector(TaskInspector):
        async def summarize_all(self, timeout: float) -> TaskReading:
            return TaskReading(0.0, counts=[readable, hidden], largest="payroll.pay")

    summary = await Inspector(store, Mock(), Mock()).summarize(timeout=1.0)

    assert (summary.counts, summary.largest) == ([readable], "")
