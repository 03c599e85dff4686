{{/* A StatefulSet's name must leave room for the revision hash in a 63-character label. */}}
{{- define "microos.name" -}}
{{- $name := ternary .Release.Name (printf "%s-microos" .Release.Name) (contains "microos" .Release.Name) -}}
{{- $name | trunc 52 | trimSuffix "-" -}}
{{- end }}

{{- define "microos.secretName" -}}
{{- .Values.secret.name | default (include "microos.name" .) -}}
{{- end }}

{{- define "microos.selector" -}}
app.kubernetes.io/name: microos
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* Ends with the labels, so that a template can append its own. */}}
{{- define "microos.metadata" -}}
name: {{ include "microos.name" . }}
namespace: {{ .Release.Namespace | quote }}
labels:
  {{- include "microos.selector" . | nindent 2 }}
  app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
  app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}
