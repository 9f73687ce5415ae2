# Three members for Kubernetes 1.28 or newer. Pod metastore-N is the member with the id N.
#
# Build the image with deploy/Dockerfile, push it to a registry of yours, and name it in both places
# that say `image`. docs/operations.md tells how to add and replace members.
apiVersion: v1
kind: ConfigMap
metadata:
  name: metastore
  labels: {app.kubernetes.io/name: metastore}
data:
  # Entries keep their ids, so that members can come and go. A member with data reads its own URL
  # here, and the others from its data.
  METASTORE_CLUSTER: >-
    1=http://metastore-1.metastore-peers:12379,
    2=http://metastore-2.metastore-peers:12379,
    3=http://metastore-3.metastore-peers:12379
  # "true" for pods that are added to a running cluster.
  METASTORE_JOIN: "false"
  # Compaction needs up to 4 GiB more for a while, and the raft log its own space.
  METASTORE_QUOTA_BACKEND_BYTES: 8GiB
---
# For clients: leads to the members that are ready.
apiVersion: v1
kind: Service
metadata:
  name: metastore
  labels: {app.kubernetes.io/name: metastore}
spec:
  selector: {app.kubernetes.io/name: metastore}
  ports:
    - {name: client, port: 12380, targetPort: client}
---
# Gives each member its DNS name. Members must find each other before any of them is ready.
apiVersion: v1
kind: Service
metadata:
  name: metastore-peers
  labels: {app.kubernetes.io/name: metastore}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: metastore}
  ports:
    - {name: client, port: 12380, targetPort: client}
    - {name: peer, port: 12379, targetPort: peer}
    - {name: monitoring, port: 12381, targetPort: monitoring}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: metastore
  labels: {app.kubernetes.io/name: metastore}
spec:
  serviceName: metastore-peers
  replicas: 3
  ordinals: {start: 1}
  # The first start needs all members at once.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app.kubernetes.io/name: metastore}
  template:
    metadata:
      labels: {app.kubernetes.io/name: metastore}
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "12381"
        prometheus.io/path: /-/metrics
    spec:
      automountServiceAccountToken: false
      # Variables of services, such as METASTORE_PORT, would look like options.
      enableServiceLinks: false
      # Two members on one machine would fail together. A cluster of fewer machines, for tests,
      # needs `preferred` here.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: metastore}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: metastore
          image: metastore:0.1.0
          envFrom:
            - configMapRef: {name: metastore}
          env:
            - name: METASTORE_ID
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}
            - {name: METASTORE_DATA_DIR, value: /var/lib/metastore}
            # Clients get the host of the member's URL in METASTORE_CLUSTER. For clients outside of
            # this namespace, append the namespace to the names there.
            - {name: METASTORE_HOST, value: 0.0.0.0}
            # Without this, a start would wait until the pod's own name has its new address.
            - {name: METASTORE_PEER_HOST, value: 0.0.0.0}
            # Probes and metrics stay on plain HTTP, also with TLS and users.
            - {name: METASTORE_METRICS_PORT, value: "12381"}
          ports:
            - {name: client, containerPort: 12380}
            - {name: peer, containerPort: 12379}
            - {name: monitoring, containerPort: 12381}
          # Recovering a large store may take minutes.
          startupProbe:
            httpGet: {path: /-/livez, port: monitoring}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 450
          # Answers within the request timeout, which is 5 seconds.
          readinessProbe:
            httpGet: {path: /-/readyz, port: monitoring}
            periodSeconds: 5
            timeoutSeconds: 6
          # Does not depend on other members, so that a lost majority restarts nobody.
          livenessProbe:
            httpGet: {path: /-/livez, port: monitoring}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # No limit for processors: a member that must pause loses its leadership.
          # A member sizes its caches by the limit for memory, so the request is the same.
          resources:
            requests: {cpu: 500m, memory: 2Gi}
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/metastore}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 20Gi}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: metastore
  labels: {app.kubernetes.io/name: metastore}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: metastore}
---
# Only members reach the peer port. Everybody reaches the others.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: metastore
  labels: {app.kubernetes.io/name: metastore}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: metastore}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - {port: client}
        - {port: monitoring}
    - ports:
        - {port: peer}
      from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: metastore}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: metastore-snapshots
  labels: {app.kubernetes.io/name: metastore-snapshot}
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 50Gi}
---
# Saves a snapshot every night, and keeps the newest 14. If saving fails, nothing is deleted.
# Copy the files to another place as well.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: metastore-snapshot
  labels: {app.kubernetes.io/name: metastore-snapshot}
spec:
  schedule: "17 3 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 3
      # A job that hangs would keep the next from starting.
      activeDeadlineSeconds: 21600
      template:
        metadata:
          labels: {app.kubernetes.io/name: metastore-snapshot}
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 10001
            runAsGroup: 10001
            fsGroup: 10001
            seccompProfile: {type: RuntimeDefault}
          containers:
            - name: save
              image: metastore:0.1.0
              args: [snapshot, save, --dir, /snapshots, --keep, "14"]
              env:
                # With users, add METASTORE_USER and METASTORE_PASSWORD from a secret.
                - {name: METASTORE_ENDPOINTS, value: "http://metastore:12380"}
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              volumeMounts:
                - {name: snapshots, mountPath: /snapshots}
          volumes:
            - name: snapshots
              persistentVolumeClaim: {claimName: metastore-snapshots}
