# Three nodes, each with an identity and a disk of its own: kubectl apply -f deploy/kubernetes.yaml
#
#   kubectl exec bizra-0 -- bizra generate "Why is the sky blue?"
#   kubectl exec bizra-0 -- bizra token     each request from another pod needs it
#
# Put your registry before the image's name.
apiVersion: v1
kind: Service
metadata:
  name: bizra
spec:
  # Each pod gets a name: bizra-0.bizra. A node has its own keys and its own token, so requests are not
  # spread over all of them.
  clusterIP: None
  # Members of a federation reach each other also while they start.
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
  selector:
    matchLabels:
      app: bizra
  template:
    metadata:
      labels:
        app: bizra
    spec:
      # Longer than supervisor.shutdown_seconds, so that requests in flight are finished.
      terminationGracePeriodSeconds: 40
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
            - name: BIZRA_HTTP__HOSTS
              value: '["$(POD).bizra"]'
          ports:
            - { name: http, containerPort: 3001 }
            - { name: gossip, containerPort: 7946 }
            - { name: gossip-quic, containerPort: 7946, protocol: UDP }
          # Keys are read and the store is opened: after a crash this may take longer than usual.
          startupProbe:
            httpGet: { path: /livez, port: http }
            periodSeconds: 2
            failureThreshold: 60
          # The process answers. One that does not is started anew.
          livenessProbe:
            httpGet: { path: /livez, port: http }
            timeoutSeconds: 10
            failureThreshold: 6
          # It can serve. One that cannot keeps running and gets no requests.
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
