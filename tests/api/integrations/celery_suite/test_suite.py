"""The bridge passes Celery's own integration tests for tasks and canvas, except those listed."""

import faulthandler
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.api.integrations.celery_suite.run import run_suite

SHARDS = 5
"""The tests sleep for a quarter of an hour in total, so we run them in several clusters at once."""

PASSES_ON_REDIS = 295
"""The baseline: how many tests pass with Celery's own worker on Redis (see `run.py`)."""

NOT_PASSING_ON_REDIS = {
    "Celery skips it.": (
        "test_tasks::test_multiprocess_producer",
        "test_tasks::test_multithread_producer",
        "test_tasks::test_task_accepted",
    ),
    "It expects the worker's log records, down to the level INFO, in the test's own process.": (
        "test_trace_log_arguments::test_task_success",
        "test_trace_log_arguments::test_task_failed",
    ),
    "It puts a `Signal` into the properties of a message, which JSON cannot encode.": (
        "test_chain::test_chord_header_id_duplicated_on_rabbitmq_msg_duplication[redis-group-ids]",
    ),
    "It counts the Redis backend's subscriptions, and Celery expects it to fail.": (
        "test_chord::test_redis_subscribed_channels_leak",
    ),
    "A group at the end of a chain stays pending if an earlier task fails (celery#6437).": (
        "test_chord::test_error_propagates_from_chord",
    ),
}

FAILING_ON_THE_BRIDGE = {
    "The bridge rejects the remote command `revoke_by_stamped_headers`.": (
        "test_tasks::test_revoked_by_headers_simple_canvas",
        "test_tasks::test_revoked_by_headers_complex_canvas",
        "test_tasks::test_revoke_by_stamped_headers_no_match",
    ),
    "It connects to `task_received` in its own process, and the bridge sends that in the child.": (
        "test_task_replacement::test_replaced_task_nesting_level_0",
        "test_task_replacement::test_replaced_task_nesting_level_1",
        "test_task_replacement::test_replaced_task_nesting_chain",
        "test_signal_bound_method_receivers::test_each_instance_receives",
        "test_signal_bound_method_receivers::test_disconnect_leaves_other_instance_connected",
        "test_signal_bound_method_receivers::test_other_instance_receives_after_garbage_collection",
        "test_stamping_mechanism::test_task_received_has_access_to_stamps",
        "test_stamping_mechanism::test_linking_stamped_sig",
        "test_stamping_mechanism::test_err_linking_stamped_sig",
    ),
    "It reads `celery.worker.state` in its own process, where Celery's fixture has the worker.": (
        "test_tasks::test_send_task_without_ignore_result_uses_task_ignore_result",
        "test_tasks::test_send_task_without_ignore_result_stores_result",
        "test_task_redis_result_backend::test_retry_preserves_ignore_result_false",
        "test_task_redis_result_backend::test_retry_preserves_ignore_result_true",
    ),
    "It looks in Redis for the subscriptions or the keys of Celery's Redis backend.": (
        "test_task_redis_result_backend::test_asyncresult_forget_cancels_subscription",
        "test_task_redis_result_backend::test_asyncresult_get_cancels_subscription",
        "test_chord::test_chord_on_error",
    ),
}

_BODY_FAILURE = "test_mutable_errback_called_by_chord_from_group_fail_multiple_on_body_failure"

DEPENDING_ON_SPEED = {
    f"test_chord::{_BODY_FAILURE}[errback_old_style]",
    f"test_chord::{_BODY_FAILURE}[errback_new_style]",
}
"""These allow two seconds for 50 tasks and 42 error callbacks, which a busy machine exceeds.

Either outcome is accepted, and they count as failures.
"""


def names_in(reasons: dict[str, tuple[str, ...]]) -> set[str]:
    return {test for tests in reasons.values() for test in tests}


def not_passing(outcomes: dict[str, str]) -> set[str]:
    return {test for test, outcome in outcomes.items() if outcome != "passed"}


@pytest.mark.srv
@pytest.mark.proc
def test_the_bridge_passes_celerys_own_tests() -> None:
    faulthandler.dump_traceback_later(1500.0, exit=True, file=sys.__stderr__ or sys.stderr)
    beyond_baseline = names_in(NOT_PASSING_ON_REDIS)
    listed = beyond_baseline | names_in(FAILING_ON_THE_BRIDGE) | DEPENDING_ON_SPEED
    shards = [f"--shard={index}/{SHARDS}" for index in range(SHARDS)]

    outcomes: dict[str, str] = {}
    with ThreadPoolExecutor(SHARDS) as pool:
        for part in pool.map(lambda shard: run_suite("microos", shard), shards):
            outcomes |= part
    # Some tests allow a task only a few seconds, so Celery repeats those that fail. We do so once.
    if unexpected := not_passing(outcomes) - listed:
        names = " or ".join(test.partition("::")[2].partition("[")[0] for test in unexpected)
        repeated = run_suite("microos", "-k", names)
        outcomes |= {test: repeated[test] for test in unexpected}

    assert not_passing(outcomes) | DEPENDING_ON_SPEED == listed
    assert len(outcomes.keys() - beyond_baseline) == PASSES_ON_REDIS
    assert len(outcomes.keys() - listed) >= 0.8 * PASSES_ON_REDIS
