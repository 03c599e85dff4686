apiVersion: v1
kind: Service
metadata:
  {{- include "microos.metadata" . | nindent 2 }}
spec:
  clusterIP: None
  # The pods must find each other before any of them can become ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "microos.selector" . | nindent 4 }}
  ports:
    - {name: cluster, port: 7946, protocol: TCP}
    - {name: gossip, port: 7946, protocol: UDP}
    - {name: http, port: 7980, protocol: TCP}
