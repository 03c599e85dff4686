# An application that joins the Helm release `microos` as a client, in the same namespace.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: shop
spec:
  replicas: 2
  selector:
    matchLabels: {app: shop}
  template:
    metadata:
      labels:
        app: shop
        microos-client: "true" # The chart's NetworkPolicy admits pods with this label.
    spec:
      terminationGracePeriodSeconds: 60 # More than shutdown.grace_period and any Celery task.
      securityContext: # This and the container's satisfy the `restricted` pod policy.
        runAsNonRoot: true
        runAsUser: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: shop
          image: registry.example.com/shop:1.0
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          env:
            - {name: MICROOS_CLIENT, value: "true"}
            - {name: MICROOS_CLUSTER, value: shop}
            - {name: MICROOS_SEEDS, value: "microos:7946"}
            - {name: MICROOS_BIND, value: ":7950-7959"} # Each worker takes one port.
            - name: MICROOS_SECRET
              valueFrom:
                secretKeyRef: {name: microos, key: secret}
