# The number of pods is kept out of their template, so that scaling restarts none of them.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "microos.name" . }}-bootstrap
  namespace: {{ .Release.Namespace | quote }}
data:
  # 64 is the setting's maximum. Any further pod must answer too, once it has an address.
  expect: {{ min .Values.replicas 64 | quote }}
