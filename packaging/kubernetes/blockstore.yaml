# A store of three nodes. See docs/operating/containers.md.
apiVersion: v1
kind: Service
metadata:
  name: blockstore
spec:
  clusterIP: None
  publishNotReadyAddresses: true  # readiness only controls evictions; unready nodes still serve requests
  selector: { app: blockstore }
  ports:
    - { name: lanes, port: 7440 }
    - { name: bus, port: 7441 }
    - { name: metrics, port: 7442 }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: blockstore
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app: blockstore }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: blockstore
spec:
  serviceName: blockstore
  replicas: 3
  podManagementPolicy: Parallel  # no pod becomes ready until the others are running
  # A rolling update ignores the disruption budget and the order that `cluster upgrade-check` recommends.
  updateStrategy: { type: OnDelete }
  selector:
    matchLabels: { app: blockstore }
  template:
    metadata:
      labels: { app: blockstore }
    spec:
      terminationGracePeriodSeconds: 60
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: { app: blockstore }
      containers:
        - name: node
          image: registry.invalid/blockstore:0.7.0  # import the image on each node, or name your registry
          env:
            - { name: POD, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            - { name: NAMESPACE, valueFrom: { fieldRef: { fieldPath: metadata.namespace } } }
            - { name: AT, value: "blockstore.$(NAMESPACE).svc:7440" }
            - { name: BLOCKSTORE, value: "tcp://blockstore-0.$(AT),blockstore-1.$(AT),blockstore-2.$(AT)" }
            - { name: NODE_FIRST, value: "blockstore-0.$(AT)" }
            - { name: NODE_ADVERTISE, value: "$(POD).$(AT)" }
            - { name: NODE_ZONE, value: "$(POD)" }
            - { name: NODE_JOIN_FILE, value: "/join/$(POD).pem" }
            - { name: NODE_METRICS_TOKEN_FILE, value: /metrics/token }
            - { name: BLOCKSTORE_CREDENTIALS, value: /data/admin.pem }  # only blockstore-0 has this file
          ports:
            - { name: lanes, containerPort: 7440 }
            - { name: bus, containerPort: 7441 }
            - { name: metrics, containerPort: 7442 }
          startupProbe:  # allow one day, because a new pod waits for its join credential
            httpGet: { path: /healthz, port: metrics }
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 17280
          livenessProbe:
            httpGet: { path: /healthz, port: metrics }
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          # Kubernetes may evict an unready pod if enough others are ready. /all-may-stop prevents this by
          # making all pods unready whenever any node is indispensable. Do not use /may-stop here.
          readinessProbe:
            httpGet: { path: /all-may-stop, port: metrics }
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 1
          resources:
            requests: { cpu: "1", memory: 2Gi }
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: tmp, mountPath: /tmp }
            - { name: join, mountPath: /join, readOnly: true }
            - { name: metrics-token, mountPath: /metrics, readOnly: true }
      volumes:
        - name: tmp
          emptyDir: { medium: Memory }
        - name: join  # running pods see the secret once it is created; 288 is mode 0440
          secret: { secretName: blockstore-join, optional: true, defaultMode: 288 }
        - name: metrics-token  # a node reads it when it starts
          secret: { secretName: blockstore-metrics, optional: true, defaultMode: 288 }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 100Gi }
