{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "microos.metadata" . | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "microos.selector" . | nindent 6 }}
  # Egress stays open, because nodes connect to the ports of your applications and external engines.
  policyTypes: [Ingress]
  ingress:
    - ports:
        - {port: 7946, protocol: TCP}
        - {port: 7946, protocol: UDP}
      from:
        - podSelector:
            matchLabels:
              {{- include "microos.selector" . | nindent 14 }}
        {{- with .Values.networkPolicy.clients }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    {{- /* A rule with an empty `from` would admit everyone. */}}
    {{- with .Values.networkPolicy.http }}
    - ports:
        - {port: 7980, protocol: TCP}
      from:
        {{- toYaml . | nindent 8 }}
    {{- end }}
{{- end }}
