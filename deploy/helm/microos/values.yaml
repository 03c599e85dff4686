image:
  # There is no public image. Build deploy/Dockerfile, and push it to your own registry.
  repository: microos
  tag: "" # Defaults to the chart's appVersion.
  pullPolicy: IfNotPresent
  pullSecrets: []

# At least three, so that one may fail. A deleted pod keeps its vote, so follow
# docs/runbooks/scaling.md to lower this.
replicas: 3

# Listing any ordinals here stops all nodes, and mounts the volumes of these in idle pods, such as
# microos-volume-0. See docs/runbooks/quorum-recovery.md.
maintenance: []

# The cluster label, which your applications must use too.
cluster: shop

# Whether a pod's first or only address is an IPv6 address.
ipv6: false

# An existing Secret with the output of `microos keygen`. The chart never generates one, because a
# value that changes whenever the chart is rendered would split the cluster.
secret:
  name: "" # Defaults to the name of the StatefulSet.
  key: secret

# Further settings as container variables, such as {name: MICROOS_RAFT__VOTERS, value: "5"}.
env: []

storage:
  size: 5Gi # To raise it later, follow docs/runbooks/scaling.md.
  className: "" # Defaults to the cluster's default class.

# There is no CPU limit, because throttling delays heartbeats. The memory request covers a node whose
# default quotas are all full. If you change them, see "Memory" in docs/operations/deployment.md.
resources:
  requests: {cpu: 250m, memory: 1792Mi}
  limits: {memory: 2048Mi}

# A pod exits as soon as it has handed over its data.
terminationGracePeriodSeconds: 600

# Any IDs work. Set all three to null if the platform assigns them, as OpenShift does.
podSecurityContext:
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  runAsNonRoot: true
  seccompProfile: {type: RuntimeDefault}

securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}

podAnnotations: {}
nodeSelector: {}
tolerations: []
affinity: {}

# Both lists contain NetworkPolicy peers.
networkPolicy:
  enabled: true
  # Who may connect to the cluster port, besides the nodes themselves.
  clients:
    - podSelector:
        matchLabels: {microos-client: "true"}
  # Who may connect to the HTTP port, which serves the metrics, the API and the console.
  http:
    - namespaceSelector:
        matchLabels: {kubernetes.io/metadata.name: monitoring}

metrics:
  # Whether to create a ServiceMonitor, which needs the Prometheus Operator.
  serviceMonitor: false
  # The labels by which your Prometheus selects ServiceMonitors and PrometheusRules.
  labels: {}
  # Creates a PrometheusRule: --set-file metrics.rules=deploy/prometheus/alerts.yml
  rules: ""
  # Creates a ConfigMap for Grafana's sidecar: --set-file metrics.dashboard=deploy/grafana/dashboard.json
  dashboard: ""
