# Made of deploy/helm/metastore by scripts/manifests.sh. docs/kubernetes.md is the manual.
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
apiVersion: v1
kind: ConfigMap
metadata:
  name: metastore
  labels: {app.kubernetes.io/name: metastore}
data:
  # The founders. Further pods ask these for admission, so the list need not follow the replicas.
  METASTORE_CLUSTER: >-
    1=http://metastore-1.metastore-peers:12379,
    2=http://metastore-2.metastore-peers:12379,
    3=http://metastore-3.metastore-peers:12379,
  METASTORE_AUTO_REPLACE: "true"
  # A continuous back-up, as in docs/backup.md:
  # METASTORE_BACKUP_URL: s3://bucket/prefix
  METASTORE_AUTO_COMPACTION_RETENTION: "1h"
  METASTORE_QUOTA_BACKEND_BYTES: "8GiB"
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: metastore-snapshots
  labels: {app.kubernetes.io/name: metastore-snapshot}
  # The back-ups outlast the release.
  annotations: {helm.sh/resource-policy: keep}
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 50Gi}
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
  # The first start needs all founders at once.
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
        # Makes other options restart the pods.
        checksum/options: "f3df27aa9201d92c"
    spec:
      automountServiceAccountToken: false
      # Variables of services, such as METASTORE_PORT, would look like options.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      # Two members on one node would fail together.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: metastore}
      containers:
        - name: metastore
          image: metastore:0.1.0
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          envFrom:
            - configMapRef: {name: metastore}
            # Credentials for METASTORE_BACKUP_URL, such as AWS_ACCESS_KEY_ID.
            - secretRef: {name: metastore-backup-store, optional: true}
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            # Names the directory of the data. It is the member's id only for a founder, and only
            # until that replaces itself.
            - name: METASTORE_ID
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}
            - name: METASTORE_ADVERTISE_PEER_URL
              value: http://$(POD_NAME).metastore-peers:12379
            - {name: METASTORE_DATA_DIR, value: /var/lib/metastore}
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
          volumeMounts:
            - {name: data, mountPath: /var/lib/metastore}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: tmp, emptyDir: {}}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 20Gi}
---
# Saves a snapshot, and keeps the newest. If saving fails, nothing is deleted.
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
          # Variables of services, such as METASTORE_PORT, would look like options.
          enableServiceLinks: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 10001
            runAsGroup: 10001
            fsGroup: 10001
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile: {type: RuntimeDefault}
          containers:
            - name: save
              image: metastore:0.1.0
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              args: [snapshot, save, --dir, /snapshots, --keep, "14"]
              # With users, this secret has METASTORE_USER and METASTORE_PASSWORD.
              envFrom:
                - secretRef: {name: metastore-backup-user, optional: true}
              env:
                - {name: METASTORE_ENDPOINTS, value: "http://metastore:12380"}
              volumeMounts:
                - {name: snapshots, mountPath: /snapshots}
                - {name: tmp, mountPath: /tmp}
          volumes:
            - name: snapshots
              persistentVolumeClaim: {claimName: metastore-snapshots}
            - {name: tmp, emptyDir: {}}
