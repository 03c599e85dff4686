{{- $name := include "microos.name" . -}}
{{- range $ordinal := .Values.maintenance }}
{{- with $ }}
---
# An idle pod with a stopped node's volume. The Service and the StatefulSet don't select it.
apiVersion: v1
kind: Pod
metadata:
  name: {{ $name }}-volume-{{ $ordinal }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    app.kubernetes.io/name: microos-maintenance
    app.kubernetes.io/instance: {{ .Release.Name | quote }}
spec:
  {{- include "microos.podSpec" . | nindent 2 }}
  terminationGracePeriodSeconds: 1 # As PID 1, `sleep` ignores SIGTERM.
  containers:
    - name: maintenance
      {{- include "microos.container" . | nindent 6 }}
      command: [sleep, infinity]
  volumes:
    - name: data
      persistentVolumeClaim: {claimName: data-{{ $name }}-{{ $ordinal }}}
{{- end }}
{{- end }}
