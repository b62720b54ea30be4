# Two nodes with stable names, probes and graceful shutdown. docs/server/deployment.md shows how to create an
# admin user. Before you apply this file:
# - Build the Dockerfile, push the image to your registry, and replace registry.example.com below.
# - Create the Secret. The secret key needs at least 32 characters, the metrics token at least 16:
#     kubectl create secret generic orbit --from-literal=database-url='postgresql://…' \
#       --from-literal=secret-key="$(openssl rand -hex 32)" --from-literal=metrics-token="$(openssl rand -hex 32)"
# - Route an ingress to the Service `orbit`, with WebSockets and a read timeout of at least 60 s. Put its host name in
#   ORBIT_ALLOWED_HOSTS and its addresses in ORBIT_TRUSTED_PROXIES.
apiVersion: v1
kind: Service
metadata:
  name: orbit
spec:
  selector: {app: orbit}
  ports: [{name: http, port: 80, targetPort: http}]
---
apiVersion: v1
kind: Service
metadata:
  name: orbit-nodes  # gives each pod a DNS name, such as orbit-0.orbit-nodes
spec:
  clusterIP: None
  selector: {app: orbit}
  ports: [{name: http, port: 8080, targetPort: http}]
---
# A StatefulSet without storage, so that ORBIT_NODE_ID stays the same after a restart.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: orbit
spec:
  serviceName: orbit-nodes
  replicas: 2
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: orbit}
  template:
    metadata:
      labels: {app: orbit}
    spec:
      # The preStop delay, plus the drain timeout, plus a margin.
      terminationGracePeriodSeconds: 60
      securityContext: {runAsNonRoot: true, runAsUser: 10001}
      # Several pods can run this at once: one migrates and the others wait.
      initContainers:
        - name: migrate
          image: registry.example.com/orbit:VERSION
          args: ["migrate"]
          env: &environment
            - name: POD_IPS  # one address, or two separated by a comma in a dual-stack cluster
              valueFrom: {fieldRef: {fieldPath: status.podIPs}}
            - name: POD_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: ORBIT_NODE_ID
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: ORBIT_DATABASE_URL
              valueFrom: {secretKeyRef: {name: orbit, key: database-url}}
            - name: ORBIT_SECRET_KEY
              valueFrom: {secretKeyRef: {name: orbit, key: secret-key}}
            # Prometheus sends it as a bearer token. Without it, /metrics responds with 404.
            - name: ORBIT_METRICS_TOKEN
              valueFrom: {secretKeyRef: {name: orbit, key: metrics-token, optional: true}}
            # IPv4 and IPv6. Use "0.0.0.0:8080" if the kernel has no IPv6 support.
            - {name: ORBIT_HTTP_ADDR, value: "[::]:8080"}
            # The ingress, probes and Prometheus, `kubectl port-forward`, the Service, and the pod's DNS names.
            - name: ORBIT_ALLOWED_HOSTS
              value: >-
                orbit.example.com,
                $(POD_IPS),
                localhost, 127.0.0.1,
                orbit, orbit.$(POD_NAMESPACE), orbit.$(POD_NAMESPACE).svc, orbit.$(POD_NAMESPACE).svc.cluster.local,
                .orbit-nodes, .orbit-nodes.$(POD_NAMESPACE), .orbit-nodes.$(POD_NAMESPACE).svc,
                .orbit-nodes.$(POD_NAMESPACE).svc.cluster.local
            # The IPv4 or IPv6 network of the ingress. Keep it narrow: these peers can claim any client address.
            - {name: ORBIT_TRUSTED_PROXIES, value: "10.0.0.0/8"}
            - {name: ORBIT_LOG_FORMAT, value: json}
      containers:
        - name: node
          image: registry.example.com/orbit:VERSION
          args: ["orbit_serve", "--drain-timeout", "30"]
          env: *environment
          ports: [{name: http, containerPort: 8080}]
          startupProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 1
            failureThreshold: 60
          # /healthz does not use the database, so a database outage does not restart the pods.
          livenessProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 3
            timeoutSeconds: 3
            failureThreshold: 2
          # An idle node exits right after SIGTERM, so wait until the Service has removed this pod.
          lifecycle:
            preStop: {exec: {command: ["sleep", "10"]}}
          resources:
            requests: {cpu: 500m, memory: 256Mi}
            limits: {memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: ["ALL"]}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: orbit
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: orbit}
