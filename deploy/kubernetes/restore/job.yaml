# Made of deploy/helm/metastore by scripts/manifests.sh. docs/kubernetes.md is the manual.
---
# The volume of the first member, as its StatefulSet would claim it.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: data-metastore-1
  labels: {app.kubernetes.io/name: metastore}
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 20Gi}
---
# Restores a back-up as a cluster of the first member, which the others then join. It fails, and
# changes nothing, if that volume still holds a member.
apiVersion: batch/v1
kind: Job
metadata:
  name: metastore-restore
  labels: {app.kubernetes.io/name: metastore-restore}
spec:
  backoffLimit: 0
  template:
    metadata:
      labels: {app.kubernetes.io/name: metastore-restore}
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
        - name: restore
          image: metastore:0.1.0
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          args:
            - snapshot
            - restore
            # For another snapshot than the newest, write its path instead.
            - --dir=/snapshots
            # Keeps clients from continuing at a revision that the snapshot lacks.
            - --bump-revision=1000000000
            - --mark-compacted
          env:
            - {name: METASTORE_DATA_DIR, value: /var/lib/metastore}
            - name: METASTORE_CLUSTER
              value: http://metastore-1.metastore-peers:12379
          volumeMounts:
            - {name: data, mountPath: /var/lib/metastore}
            - {name: snapshots, mountPath: /snapshots, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: data
          persistentVolumeClaim: {claimName: data-metastore-1}
        - name: snapshots
          persistentVolumeClaim: {claimName: metastore-snapshots}
        - {name: tmp, emptyDir: {}}
