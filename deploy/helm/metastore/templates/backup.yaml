{{- if .Values.backup.enabled -}}
{{- $name := .Release.Name -}}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}-snapshots
  labels: {app.kubernetes.io/name: {{ $name }}-snapshot}
  # The back-ups outlast the release.
  annotations: {helm.sh/resource-policy: keep}
spec:
  {{- include "metastore.claim" (list . .Values.backup.storage) | nindent 2 }}
---
# Saves a snapshot, and keeps the newest. If saving fails, nothing is deleted.
# Copy the files to another place as well.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}-snapshot
  labels: {app.kubernetes.io/name: {{ $name }}-snapshot}
spec:
  schedule: {{ quote .Values.backup.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 3
      # A job that hangs would keep the next from starting.
      activeDeadlineSeconds: 21600
      template:
        metadata:
          labels: {app.kubernetes.io/name: {{ $name }}-snapshot}
        spec:
          restartPolicy: Never
          {{- include "metastore.podSettings" . | nindent 10 }}
          containers:
            - name: save
              {{- include "metastore.containerSettings" . | nindent 14 }}
              args: [snapshot, save, --dir, /snapshots, --keep, {{ quote .Values.backup.keep }}]
              # With users, this secret has METASTORE_USER and METASTORE_PASSWORD.
              envFrom:
                - secretRef: {name: {{ .Values.backup.secretName }}, optional: true}
              env:
                - {name: METASTORE_ENDPOINTS, value: "{{ include "metastore.scheme" . }}://{{ $name }}:12380"}
                {{- if .Values.tls.secretName }}
                - {name: METASTORE_CACERT, value: /tls/ca.crt}
                - {name: METASTORE_CERT, value: /tls/tls.crt}
                - {name: METASTORE_KEY, value: /tls/tls.key}
                {{- end }}
              volumeMounts:
                - {name: snapshots, mountPath: /snapshots}
                - {name: tmp, mountPath: /tmp}
                {{- if .Values.tls.secretName }}
                - {name: tls, mountPath: /tls, readOnly: true}
                {{- end }}
          volumes:
            - name: snapshots
              persistentVolumeClaim: {claimName: {{ $name }}-snapshots}
            - {name: tmp, emptyDir: {}}
            {{- with .Values.tls.secretName }}
            - {name: tls, secret: {secretName: {{ . }}, defaultMode: 288}}
            {{- end }}
{{- end }}
