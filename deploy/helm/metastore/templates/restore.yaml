{{- if .Values.restore.enabled -}}
{{- $name := .Release.Name -}}
# The volume of the first member, as its StatefulSet would claim it.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: data-{{ $name }}-1
  labels: {app.kubernetes.io/name: {{ $name }}}
spec:
  {{- include "metastore.claim" (list . .Values.storage) | nindent 2 }}
---
# Restores a back-up as a cluster of the first member, which the others then join. It fails, and
# changes nothing, if that volume still holds a member.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-restore
  labels: {app.kubernetes.io/name: {{ $name }}-restore}
spec:
  backoffLimit: 0
  template:
    metadata:
      labels: {app.kubernetes.io/name: {{ $name }}-restore}
    spec:
      restartPolicy: Never
      {{- include "metastore.podSettings" . | nindent 6 }}
      containers:
        - name: restore
          {{- include "metastore.containerSettings" . | nindent 10 }}
          args:
            - snapshot
            - restore
            {{- if .Values.restore.file }}
            - {{ printf "/snapshots/%s" .Values.restore.file | quote }}
            {{- else }}
            # For another snapshot than the newest, write its path instead.
            - --dir=/snapshots
            {{- end }}
            # Keeps clients from continuing at a revision that the snapshot lacks.
            - --bump-revision=1000000000
            - --mark-compacted
          env:
            - {name: METASTORE_DATA_DIR, value: /var/lib/metastore}
            - name: METASTORE_CLUSTER
              value: {{ include "metastore.peerUrl" (list . (printf "%s-1" $name)) }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/metastore}
            - {name: snapshots, mountPath: /snapshots, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: data
          persistentVolumeClaim: {claimName: data-{{ $name }}-1}
        - name: snapshots
          persistentVolumeClaim: {claimName: {{ $name }}-snapshots}
        - {name: tmp, emptyDir: {}}
{{- end }}
