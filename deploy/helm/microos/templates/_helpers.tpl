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

{{/* What the nodes' pods have in common with the maintenance pods. */}}
{{- define "microos.podSpec" -}}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext:
  {{- toYaml .Values.podSecurityContext | nindent 2 }}
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- range $key, $value := pick .Values "affinity" "nodeSelector" "tolerations" }}
{{- with $value }}
{{ $key }}:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}
{{- end }}

{{/* The same for their containers. */}}
{{- define "microos.container" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
resources:
  {{- toYaml .Values.resources | nindent 2 }}
securityContext:
  {{- toYaml .Values.securityContext | nindent 2 }}
volumeMounts:
  - {name: data, mountPath: /data}
{{- end }}
