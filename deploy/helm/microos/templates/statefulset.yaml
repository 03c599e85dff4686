{{- $name := include "microos.name" . -}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
  {{- $size := (first .spec.volumeClaimTemplates).spec.resources.requests.storage }}
  {{- $asWritten := dig "annotations" "microos/storage-size" $size .metadata }}
  {{- if not (has $.Values.storage.size (list $size $asWritten)) }}
    {{- fail (printf "Kubernetes can't change the volumes of an existing StatefulSet; keep storage.size=%s, or follow 'Grow the volumes on Kubernetes' in docs/runbooks/scaling.md" $size) }}
  {{- end }}
{{- end -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "microos.metadata" . | nindent 2 }}
  annotations:
    # Kubernetes rewrites the size below, for example from 1.5Gi to 1536Mi.
    microos/storage-size: {{ .Values.storage.size | quote }}
spec:
  serviceName: {{ $name }}
  replicas: {{ if .Values.maintenance }}0{{ else }}{{ .Values.replicas }}{{ end }}
  # The first pod only becomes ready once the others run. Updates still replace one at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- include "microos.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "microos.selector" . | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      {{- include "microos.podSpec" . | nindent 6 }}
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "microos.selector" . | nindent 14 }}
      containers:
        - name: node
          {{- include "microos.container" . | nindent 10 }}
          args: [--http, "{{ ternary "[::]" "0.0.0.0" .Values.ipv6 }}:7980", --json-log]
          env:
            - name: POD_IP
              valueFrom:
                fieldRef: {fieldPath: status.podIP}
            - name: MICROOS_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - {name: MICROOS_BIND, value: "{{ ternary "[$(POD_IP)]" "$(POD_IP)" .Values.ipv6 }}:7946"}
            - {name: MICROOS_CLUSTER, value: {{ .Values.cluster | quote }}}
            # Every pod is a seed, so none can be left out of the decision to create a cluster.
            - {name: MICROOS_SEEDS, value: "{{ $name }}:7946"}
            - name: MICROOS_BOOTSTRAP_EXPECT
              valueFrom:
                configMapKeyRef: {name: {{ $name }}-bootstrap, key: expect}
            - name: MICROOS_SECRET
              valueFrom:
                secretKeyRef:
                  name: {{ include "microos.secretName" . | quote }}
                  key: {{ .Values.secret.key | quote }}
            {{- with .Values.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: cluster, containerPort: 7946, protocol: TCP}
            - {name: gossip, containerPort: 7946, protocol: UDP}
            - {name: http, containerPort: 7980, protocol: TCP}
          # The node replays its log before it serves HTTP, which may take up to ten minutes.
          startupProbe:
            httpGet: {path: /health/live, port: http}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 300
          livenessProbe:
            httpGet: {path: /health/live, port: http}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /health/ready, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
          # Scaling in. The kubelet restarts a node that leaves, unless its pod is already terminating.
          lifecycle:
            preStop:
              exec:
                command: [sh, -c, "test ! -e /data/leave || microos leave --yes"]
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . | quote }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size }}
