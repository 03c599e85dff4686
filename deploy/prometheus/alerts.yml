# Alerting rules for microos, for Prometheus 2.42 or later.
#
# Most rules select a finding of the health engine, so Prometheus, the console and `microos doctor`
# agree. To change a threshold, use the nodes' settings. `runbook` is a path in the microos
# repository; prefix it with the address of your copy to make it clickable.
#
# When a target stops, Prometheus marks its series as stale until it has scraped another target.
# `keep_firing_for` prevents that from resolving an alert.
groups:
  - name: microos
    rules:
      - alert: MicroosQuorumLost
        expr: max by (job, subject) (microos_health_findings{check="no_leader"}) > 0
        for: 30s
        keep_firing_for: 30s
        labels:
          severity: critical
        annotations:
          summary: The cluster has no Raft leader.
          description: Config changes, locks and durable events are unavailable.
          runbook: docs/operations.md#lost-quorum

      - alert: MicroosNodeDown
        expr: max by (job, subject) (microos_health_findings{check="node_down", level="critical"}) > 0
        for: 2m
        keep_firing_for: 30s
        labels:
          severity: critical
        annotations:
          summary: Node {{ $labels.subject }} is down.
          description: The cluster relies on this node as a voter or for its replicas.
          runbook: docs/operations.md#node-down

      - alert: MicroosServiceDown
        expr: max by (job, subject) (microos_health_findings{check="service_down"}) > 0
        for: 30s
        keep_firing_for: 30s
        labels:
          severity: critical
        annotations:
          summary: Service {{ $labels.subject }} has no instances.
          description: Every call to the service fails.
          runbook: docs/operations.md#service-down

      # The finding outlasts the last crash by a minute, so a single burst doesn't fire this rule.
      - alert: MicroosCrashLoop
        expr: max by (job, subject) (microos_health_findings{check="crash_loop"}) > 0
        for: 90s
        keep_firing_for: 30s
        labels:
          severity: critical
        annotations:
          summary: The processes of {{ $labels.subject }} keep crashing.
          description: The calls and events that they are handling fail with them.
          runbook: docs/operations.md#crash-loop

      - alert: MicroosHighErrorRate
        expr: max by (job, subject) (microos_health_findings{check="error_rate", level="critical"}) > 0
        for: 1m
        keep_firing_for: 30s
        labels:
          severity: critical
        annotations:
          summary: Calls to {{ $labels.subject }} are failing.
          description: Rejections and calls that succeeded after a retry don't count.
          runbook: docs/operations.md#high-error-rate

      - alert: MicroosSlowInstance
        expr: max by (job, subject) (microos_health_findings{check="slow_instance"}) > 0
        for: 1m
        keep_firing_for: 30s
        labels:
          severity: warning
        annotations:
          summary: An instance of {{ $labels.subject }} is much slower than the others.
          description: Run `microos doctor` to see which one.
          runbook: docs/operations.md#slow-instance

      - alert: MicroosFailingEvents
        expr: max by (job, subject) (microos_health_findings{check="failing_events"}) > 0
        for: 1m
        keep_firing_for: 30s
        labels:
          severity: warning
        annotations:
          summary: Consumer group {{ $labels.subject }} keeps failing to handle an event.
          description: Later events with the same key are blocked.
          runbook: docs/operations.md#poison-event

      - alert: MicroosDeadLetters
        expr: max by (job, subject) (microos_health_findings{check="dead_letters"}) > 0
        for: 15s
        keep_firing_for: 30s
        labels:
          severity: warning
        annotations:
          summary: Consumer group {{ $labels.subject }} has dead letters.
          description: These events stay unhandled until you retry or skip them.
          runbook: docs/operations.md#unresolved-dead-letters

      - alert: MicroosFailedTasks
        expr: max by (job, subject) (microos_health_findings{check="failed_tasks"}) > 0
        for: 15s
        keep_firing_for: 30s
        labels:
          severity: warning
        annotations:
          summary: Tasks of {{ $labels.subject }} have failed.
          description: They won't run again unless you retry them.
          runbook: docs/operations.md#failed-tasks

      - alert: MicroosLockStuck
        expr: max by (job, subject) (microos_health_findings{check="lock_held"}) > 0
        for: 1m
        keep_firing_for: 30s
        labels:
          severity: warning
        annotations:
          summary: Lock {{ $labels.subject }} has been held for too long.
          description: Its holder may be hung, and nobody else can acquire it.
          runbook: docs/operations.md#stuck-lock

      # These two rules cover all other findings, including those that later releases add.
      - alert: MicroosCriticalFinding
        expr: |
          max by (job, check, subject) (microos_health_findings{
            level="critical", check!~"no_leader|node_down|service_down|error_rate"
          }) > 0
        for: 2m
        keep_firing_for: 30s
        labels:
          severity: critical
        annotations:
          summary: The check {{ $labels.check }} fails for {{ or $labels.subject "the cluster" }}.
          description: Run `microos doctor` for the details and the remedy.
          runbook: docs/operations.md#other-findings

      # A finding that alternates between both levels counts as a warning. Otherwise each change
      # would reset both rules, and neither would ever fire.
      - alert: MicroosWarningFinding
        expr: |
          max by (job, check, subject) (microos_health_findings) > 0
          and on (job, check, subject) last_over_time(microos_health_findings{
            level="warning",
            check!~"crash_loop|slow_instance|failing_events|dead_letters|failed_tasks|lock_held"
          }[3m])
        for: 10m
        keep_firing_for: 30s
        labels:
          severity: warning
        annotations:
          summary: The check {{ $labels.check }} warns about {{ or $labels.subject "the cluster" }}.
          description: Run `microos doctor` for the details and the remedy.
          runbook: docs/operations.md#other-findings

      - alert: MicroosEventsExpired
        expr: sum by (job, group) (increase(microos_events_expired_total[10m])) > 0
        labels:
          severity: critical
        annotations:
          summary: Consumer group {{ $labels.group }} has lost events.
          description: The retention policy deleted them before the group had handled them.
          runbook: docs/operations.md#retention

      # Unlike `up == 0`, this also catches a job that has no targets or scrapes the wrong path.
      - alert: MicroosUnmonitored
        expr: absent(microos_collector_up{job="microos"})
        for: 1m
        keep_firing_for: 30s
        labels:
          severity: critical
        annotations:
          summary: No node of the cluster can be scraped.
          description: The cluster may be down, and no other alert can fire.
          runbook: docs/operations.md#missing-metrics

      - alert: MicroosMetricsIncomplete
        expr: max by (job, collector) (microos_collector_up) == 0
        for: 10m
        keep_firing_for: 30s
        labels:
          severity: warning
        annotations:
          summary: The {{ $labels.collector }} metrics can't be collected.
          description: Alerts that depend on them can't fire.
          runbook: docs/operations.md#missing-metrics
