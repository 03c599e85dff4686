"""What becomes of each of Celery's settings, task attributes, queue arguments and options.

A name in none of these tables counts as ignored, so whatever a later Celery adds is reported to the
applications that set it. A test fails until the tables cover the installed Celery.
"""


def _by_name(groups: dict[str, str]) -> dict[str, str]:
    """Turn a table of names by their explanation into one of explanations by name."""
    return {name: reason for reason, names in groups.items() for name in names.split()}


OTHER_BACKENDS = (
    *("arangodb_", "azureblockblob_", "cache_", "cassandra_", "cosmosdbsql_", "couchbase_"),
    *("database_", "elasticsearch_", "gcs_", "mongodb_", "redis_", "s3_"),
)
"""The prefixes of the settings that only one of Celery's own result backends reads."""

WORKING = _by_name(
    {
        "Celery's own code reads it, in the sender, the tracer or the result backend": """
            accept_content enable_utc imports include timezone control_exchange
            broker_pool_limit broker_pool_acquire_timeout
            result_accept_content result_cache_max result_compression result_expires
            result_extended result_serializer result_chord_retry_interval result_chord_join_timeout
            result_backend_always_retry result_backend_max_retries
            result_backend_base_sleep_between_retries_ms result_backend_max_sleep_between_retries_ms
            security_certificate security_cert_store security_key security_key_password
            security_digest task_allow_error_cb_on_chord_header task_always_eager task_annotations
            task_compression task_create_missing_queues task_create_missing_queue_exchange_type
            task_default_exchange task_default_exchange_type task_default_priority
            task_default_queue task_default_routing_key task_eager_propagates task_ignore_result
            task_inherit_parent_priority task_publish_retry task_publish_retry_policy
            task_remote_tracebacks task_repr_maxlevels task_routes task_serializer
            task_store_eager_result task_store_errors_even_if_ignored task_track_started
            worker_deduplicate_successful_tasks
        """,
        "Celery's `Request` reads it, and we do what that asks of a pool and a broker": """
            task_acks_late task_acks_on_failure task_acks_on_failure_or_timeout task_acks_on_timeout
            task_reject_on_worker_lost task_retry_on_worker_lost
        """,
        "the application's scheduler reads it": """
            beat_cron_starting_deadline beat_max_loop_interval beat_schedule beat_scheduler
        """,
        "the bridge applies it": """
            task_default_rate_limit task_queue_max_priority worker_direct worker_disable_rate_limits
            task_create_missing_queue_type task_default_queue_type
        """,
        "it depends on the value, or on microos's settings, so `_settings.py` checks it": """
            broker_url broker_host broker_read_url broker_write_url broker_transport
            broker_transport_options result_backend result_backend_transport_options
            result_chord_expires result_failure_expires task_protocol task_queues
            task_soft_time_limit task_time_limit worker_concurrency worker_max_memory_per_child
            worker_max_tasks_per_child worker_pool
        """,
    }
)

IRRELEVANT = _by_name(
    {
        "there is no connection to a broker, and a node reconnects by itself": """
            broker_channel_error_retry broker_connection_max_retries broker_connection_retry
            broker_connection_retry_on_startup broker_connection_timeout broker_failover_strategy
            broker_heartbeat broker_heartbeat_checkrate broker_login_method broker_password
            broker_port broker_user broker_vhost
            worker_cancel_long_running_tasks_on_connection_loss
        """,
        "every task is replicated and durable, and can be delayed": """
            broker_native_delayed_delivery_queue_type task_default_delivery_mode
            worker_detect_quorum_queues
        """,
        "tasks wait in the cluster until they are due and a child is free": """
            worker_disable_prefetch worker_enable_prefetch_count_reduction worker_eta_task_limit
            worker_pool_putlocks worker_prefetch_multiplier worker_timer_precision
        """,
        "the cluster stores the revocations and the schedule's state, after each change": """
            beat_schedule_filename beat_sync_every worker_state_db
        """,
        "remote commands need no queues": """
            control_queue_durable control_queue_exclusive control_queue_expires control_queue_ttl
        """,
        "it only refines a setting that is reported": """
            beat_remote_control_max_tick_age event_exchange event_queue_durable
            event_queue_exclusive event_queue_expires event_queue_prefix event_queue_ttl
            event_serializer result_exchange result_exchange_type result_persistent
            worker_enable_soft_shutdown_on_idle
        """,
        "it tunes how billiard watches its children, and ours are watched by microos": """
            worker_lost_wait worker_proc_alive_timeout
        """,
        "it turns off something that we never do": """
            worker_hijack_root_logger worker_redirect_stdouts
        """,
    }
)

IGNORED = _by_name(
    {
        "Celery's events aren't delivered; use `microos console` instead of Flower": """
            task_send_sent_event worker_send_task_events
        """,
        "microos encrypts its connections according to its own settings": "broker_use_ssl",
        "microos formats the log; use `logging`, or the signal `setup_logging`": """
            worker_log_color worker_log_datefmt worker_log_format worker_task_log_datefmt
            worker_task_log_format
        """,
        "what a task prints isn't logged": "worker_redirect_stdouts_level",
        "Celery's worker doesn't run, and so neither does this part of it": """
            worker_agent worker_autoscaler worker_consumer worker_timer
        """,
        "`revoke` and `inspect` always work, and only for workers": """
            beat_enable_remote_control worker_enable_remote_control
        """,
        "there is no `pool_restart`; reload the worker instead": "worker_pool_restarts",
        "children are forked from a process that has only imported the application": """
            worker_pool_start_method
        """,
        "use microos's `shutdown.grace_period`": "worker_soft_shutdown_timeout",
    }
)
"""These change neither whether a task runs nor what it returns, so we only warn of them."""

TASK_ATTRIBUTES = _by_name(
    {
        "Celery's own code reads it": """
            Request abstract acks_late acks_on_failure acks_on_failure_or_timeout acks_on_timeout
            default_retry_delay expires from_config ignore_result max_retries name priority
            reject_on_worker_lost request_stack resultrepr_maxsize retry_on_worker_lost serializer
            store_eager_result store_errors_even_if_ignored throws track_started trail typing
        """,
        "the bridge applies it": "rate_limit soft_time_limit time_limit",
        "it only refines a setting that is reported": "send_events",
        "`_settings.py` rejects a custom one": "Strategy",
    }
)

HARMLESS_TRANSPORT_OPTIONS = _by_name(
    {
        "kombu or the bridge applies it": """
            connect_retries_timeout interval_max interval_start interval_step max_retries
            polling_interval priority_steps
        """,
        "there is no connection to a broker or to a result backend": """
            client_name health_check_interval master_name max_connections min_other_sentinels
            read_timeout region retry_on_timeout retry_policy sentinel_fanout_compat sentinel_kwargs
            socket_connect_timeout socket_keepalive socket_keepalive_options socket_settings
            socket_timeout wait_time_seconds write_timeout
        """,
        "a task stays with its worker for as long as that lives": """
            ack_emulation unacked_index_key unacked_key unacked_mutex_expire unacked_mutex_key
            unacked_restore_interval unacked_restore_limit unacked_restore_throttle
            visibility_timeout
        """,
        "it names Redis's keys and channels": "fanout_patterns fanout_prefix sep",
        "we always do this": "confirm_publish result_chord_ordered",
    }
)
"""Keys of `broker_transport_options` and `result_backend_transport_options`."""

HARMLESS_QUEUE_ARGUMENTS = _by_name(
    {
        "the bridge applies it": "x-max-priority x-queue-type",
        "every task is replicated and durable": """
            x-ha-policy x-queue-leader-locator x-queue-master-locator x-queue-mode
            x-queue-version x-quorum-initial-group-size
        """,
    }
)

REJECTED_QUEUE_ARGUMENTS = _by_name(
    {
        "tasks would run however old they are; give them `expires` instead": "x-message-ttl",
        "tasks would run however many are waiting; only `task.quota` limits them": """
            x-max-length x-max-length-bytes
        """,
    }
)
"""With these, RabbitMQ drops tasks that we would run."""
