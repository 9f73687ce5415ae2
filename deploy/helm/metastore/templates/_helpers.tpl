{{- define "metastore.scheme" -}}
{{ ternary "https" "http" (ne .Values.tls.secretName "") }}
{{- end }}

{{- /* Returns the peer URL of a pod. Takes the root context and the pod's name. */ -}}
{{- define "metastore.peerUrl" -}}
{{- $root := index . 0 -}}
{{ include "metastore.scheme" $root }}://{{ index . 1 }}.{{ $root.Release.Name }}-peers:12379
{{- end }}

{{- define "metastore.podSettings" -}}
automountServiceAccountToken: false
# Variables of services, such as METASTORE_PORT, would look like options.
enableServiceLinks: false
{{- with .Values.imagePullSecrets }}
imagePullSecrets: {{ toJson . }}
{{- end }}
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- end }}

{{- define "metastore.containerSettings" -}}
image: {{ .Values.image }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{- /* Returns the specification of a claim. Takes the root context and the size. */ -}}
{{- define "metastore.claim" -}}
accessModes: [ReadWriteOnce]
{{- with (index . 0).Values.storageClassName }}
storageClassName: {{ quote . }}
{{- end }}
resources:
  requests: {storage: {{ index . 1 }}}
{{- end }}
