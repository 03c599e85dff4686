apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "microos.metadata" . | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "microos.selector" . | nindent 6 }}
