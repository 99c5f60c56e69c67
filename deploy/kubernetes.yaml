# Runs three replicas of one service behind one address. They share a PostgreSQL database (docs/replicas.md).
#
#   kubectl create secret generic bizra-postgres --from-literal=url=postgres://USER:PASSWORD@HOST/DATABASE
#   kubectl apply -f deploy/kubernetes.yaml
#   kubectl exec bizra-0 -- bizra keys create alice
#
# Prefix the image name with your registry.
apiVersion: v1
kind: Service
metadata:
  name: bizra-api
spec:
  # Keeps a client's prompt cache on one replica. An ingress needs its own affinity setting.
  sessionAffinity: ClientIP
  selector:
    app: bizra
  ports:
    - { name: http, port: 3001 }
---
apiVersion: v1
kind: Service
metadata:
  name: bizra
spec:
  # Headless service: each pod gets a DNS name such as bizra-0.bizra, for its metrics and its transparency log.
  clusterIP: None
  # Federation members must reach each other before they are ready.
  publishNotReadyAddresses: true
  selector:
    app: bizra
  ports:
    - { name: http, port: 3001 }
    - { name: gossip, port: 7946 }
    - { name: gossip-quic, port: 7946, protocol: UDP }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: bizra
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app: bizra
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: bizra
spec:
  serviceName: bizra
  replicas: 3
  podManagementPolicy: Parallel
  # One pod at a time, and the next only after this one has been ready for a while.
  updateStrategy:
    type: RollingUpdate
  minReadySeconds: 10
  selector:
    matchLabels:
      app: bizra
  template:
    metadata:
      labels:
        app: bizra
    spec:
      # Longer than supervisor.shutdown_seconds, so that in-flight requests can finish.
      terminationGracePeriodSeconds: 320
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: bizra
          image: bizra-omega:llama
          env:
            - name: POD
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            # Add the host name of your ingress.
            - name: BIZRA_HTTP__HOSTS
              value: >-
                ["$(POD).bizra", "bizra-api", "bizra-api.$(NAMESPACE)", "bizra-api.$(NAMESPACE).svc",
                "bizra-api.$(NAMESPACE).svc.cluster.local"]
            - name: BIZRA_CLUSTER__POSTGRES_URL
              valueFrom:
                secretKeyRef: { name: bizra-postgres, key: url }
            # A terminating pod gets new connections until every proxy has noticed.
            - name: BIZRA_HTTP__DRAIN_SECONDS
              value: "10"
          ports:
            - { name: http, containerPort: 3001 }
            - { name: gossip, containerPort: 7946 }
            - { name: gossip-quic, containerPort: 7946, protocol: UDP }
          # Startup loads the keys and opens the store, which can take longer after a crash.
          startupProbe:
            httpGet: { path: /livez, port: http }
            periodSeconds: 2
            failureThreshold: 60
          # Restarts the container if the process stops responding.
          livenessProbe:
            httpGet: { path: /livez, port: http }
            timeoutSeconds: 10
            failureThreshold: 6
          # Marks the pod as not ready, without restarting it, while the node cannot serve requests.
          readinessProbe:
            httpGet: { path: /readyz, port: http }
            timeoutSeconds: 10
          resources:
            requests: { cpu: "1", memory: 2Gi }
            limits: { memory: 8Gi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: tmp, mountPath: /tmp }
      volumes:
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 20Gi
