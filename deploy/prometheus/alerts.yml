# Alerting rules for microos, for Prometheus 2.42 or later.
#
# Most rules select a finding of the health evaluator, so Prometheus, the console and `microos doctor`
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
          runbook: docs/runbooks/alerts/quorum-lost.md

      - alert: MicroosNodeDown
        expr: max by (job, subject) (microos_health_findings{check="node_down", level="critical"}) > 0
        for: 2m
        keep_firing_for: 30s
        labels:
          severity: critical
        annotations:
          summary: Node {{ $labels.subject }} is down.
          description: The cluster relies on this node as a voter or for its replicas.
          runbook: docs/runbooks/alerts/node-down.md

      - alert: MicroosServiceDown
        expr: max by (job, subject) (microos_health_findings{check="service_down"}) > 0
        for: 30s
        keep_firing_for: 30s
        labels:
          severity: critical
        annotations:
          summary: Service {{ $labels.subject }} has no instances.
          description: Every call to the service fails.
          runbook: docs/runbooks/alerts/service-down.md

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
          runbook: docs/runbooks/alerts/crash-loop.md

      - alert: MicroosHighErrorRate
        expr: max by (job, subject) (microos_health_findings{check="error_rate", level="critical"}) > 0
        for: 1m
        keep_firing_for: 30s
        labels:
          severity: critical
        annotations:
          summary: Calls to {{ $labels.subject }} are failing.
          description: Rejections, shed calls and calls that succeeded after a retry don't count.
          runbook: docs/runbooks/alerts/high-error-rate.md

      - alert: MicroosSlowInstance
        expr: max by (job, subject) (microos_health_findings{check="slow_instance"}) > 0
        for: 1m
        keep_firing_for: 30s
        labels:
          severity: warning
        annotations:
          summary: An instance of {{ $labels.subject }} is much slower than the others.
          description: Run `microos doctor` to see which one.
          runbook: docs/runbooks/alerts/slow-instance.md

      - alert: MicroosFailingEvents
        expr: max by (job, subject) (microos_health_findings{check="failing_events"}) > 0
        for: 1m
        keep_firing_for: 30s
        labels:
          severity: warning
        annotations:
          summary: Consumer group {{ $labels.subject }} keeps failing to handle an event.
          description: Later events with the same key are blocked.
          runbook: docs/runbooks/alerts/failing-events.md

      - alert: MicroosDeadLetters
        expr: max by (job, subject) (microos_health_findings{check="dead_letters"}) > 0
        for: 15s
        keep_firing_for: 30s
        labels:
          severity: warning
        annotations:
          summary: Consumer group {{ $labels.subject }} has dead letters.
          description: These events stay unhandled until you retry or skip them.
          runbook: docs/runbooks/alerts/dead-letters.md

      - alert: MicroosFailedTasks
        expr: max by (job, subject) (microos_health_findings{check="failed_tasks"}) > 0
        for: 15s
        keep_firing_for: 30s
        labels:
          severity: warning
        annotations:
          summary: Tasks of {{ $labels.subject }} have failed.
          description: They won't run again unless you retry them.
          runbook: docs/runbooks/alerts/failed-tasks.md

      - alert: MicroosFailedCompensations
        expr: max by (job, subject) (microos_health_findings{check="failed_compensations"}) > 0
        for: 15s
        keep_firing_for: 30s
        labels:
          severity: warning
        annotations:
          summary: Compensations of {{ $labels.subject }} have failed or been cancelled.
          description: The work of a failed task stays half done until you retry them.
          runbook: docs/runbooks/alerts/failed-compensations.md

      - alert: MicroosLockStuck
        expr: max by (job, subject) (microos_health_findings{check="lock_held"}) > 0
        for: 1m
        keep_firing_for: 30s
        labels:
          severity: warning
        annotations:
          summary: Lock {{ $labels.subject }} has been held for too long.
          description: Its holder may be hung, and nobody else can acquire it.
          runbook: docs/runbooks/alerts/lock-stuck.md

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
          runbook: docs/runbooks/alerts/critical-finding.md

      # A finding that alternates between both levels counts as a warning. Otherwise each change
      # would reset both rules, and neither would ever fire.
      - alert: MicroosWarningFinding
        expr: |
          max by (job, check, subject) (microos_health_findings) > 0
          and on (job, check, subject) last_over_time(microos_health_findings{
            level="warning",
            check!~"crash_loop|slow_instance|failing_events|dead_letters|failed_tasks|lock_held",
            check!="failed_compensations"
          }[3m])
        for: 10m
        keep_firing_for: 30s
        labels:
          severity: warning
        annotations:
          summary: The check {{ $labels.check }} warns about {{ or $labels.subject "the cluster" }}.
          description: Run `microos doctor` for the details and the remedy.
          runbook: docs/runbooks/alerts/warning-finding.md

      # Events that expire during downtime do so before the first scrape, so `increase` would miss
      # them. Compare with the last value instead, for as far back as a cluster keeps its counters.
      - alert: MicroosEventsExpired
        expr: >-
          sum by (job, group) (
          microos_events_expired_total > 0
          unless microos_events_expired_total == last_over_time(microos_events_expired_total[1w] offset 10m)
          )
        labels:
          severity: critical
        annotations:
          summary: Consumer group {{ $labels.group }} has lost events.
          description: The retention policy deleted them before the group had handled them.
          runbook: docs/runbooks/alerts/events-expired.md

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
          runbook: docs/runbooks/alerts/unmonitored.md

      - alert: MicroosMetricsIncomplete
        expr: max by (job, collector) (microos_collector_up) == 0
        for: 10m
        keep_firing_for: 30s
        labels:
          severity: warning
        annotations:
          summary: The {{ $labels.collector }} metrics can't be collected.
          description: Alerts that depend on them can't fire.
          runbook: docs/runbooks/alerts/metrics-incomplete.md
