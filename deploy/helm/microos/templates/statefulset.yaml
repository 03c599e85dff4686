{{- $name := include "microos.name" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "microos.metadata" . | nindent 2 }}
spec:
  serviceName: {{ $name }}
  replicas: {{ .Values.replicas }}
  # The first pod only becomes ready once a second one runs. Updates still replace one at a time.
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
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
      securityContext:
        {{- toYaml .Values.podSecurityContext | nindent 8 }}
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- range $key, $value := pick .Values "affinity" "nodeSelector" "tolerations" }}
      {{- with $value }}
      {{ $key }}:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- end }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "microos.selector" . | nindent 14 }}
      containers:
        - name: node
          image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [--http, "0.0.0.0:7980", --json-log]
          env:
            - name: POD_IP
              valueFrom:
                fieldRef: {fieldPath: status.podIP}
            - name: MICROOS_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - {name: MICROOS_BIND, value: "$(POD_IP):7946"}
            - {name: MICROOS_CLUSTER, value: {{ .Values.cluster | quote }}}
            # The seeds don't depend on `replicas`, so scaling restarts no pod.
            - name: MICROOS_SEEDS
              value: {{ $name }}-0.{{ $name }}:7946,{{ $name }}-1.{{ $name }}:7946,{{ $name }}-2.{{ $name }}:7946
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
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            {{- toYaml .Values.securityContext | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /data}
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
