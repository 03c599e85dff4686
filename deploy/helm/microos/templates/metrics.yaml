{{- if .Values.metrics.serviceMonitor }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  {{- include "microos.metadata" . | nindent 2 }}
    {{- with .Values.metrics.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  selector:
    matchLabels:
      {{- include "microos.selector" . | nindent 6 }}
  endpoints:
    - port: http
      path: /metrics/cluster
      interval: 15s
      scrapeTimeout: 15s
      honorLabels: true
      relabelings:
        # Every pod serves the metrics of the whole cluster. With the operator's target labels,
        # each series would be counted once per pod.
        - {action: labeldrop, regex: container|endpoint|pod|service}
        # The alerting rules expect this job.
        - {action: replace, targetLabel: job, replacement: microos}
{{- end }}
{{- with .Values.metrics.rules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "microos.metadata" $ | nindent 2 }}
    {{- with $.Values.metrics.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  {{- . | nindent 2 }}
{{- end }}
{{- with .Values.metrics.dashboard }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "microos.metadata" $ | nindent 2 }}
    grafana_dashboard: "1"
data:
  microos.json: {{ . | quote }}
{{- end }}
