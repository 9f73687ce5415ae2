{{- $name := .Release.Name -}}
{{- $founders := int (min 3 (max 1 .Values.replicas)) -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels: {app.kubernetes.io/name: {{ $name }}}
data:
  # The founders. Further pods ask these for admission, so the list need not follow the replicas.
  METASTORE_CLUSTER: >-
    {{- range $ordinal := untilStep 1 (int (add1 $founders)) 1 }}
    {{ $ordinal }}={{ include "metastore.peerUrl" (list $ (printf "%s-%d" $name $ordinal)) }},
    {{- end }}
  METASTORE_AUTO_REPLACE: "true"
  # A continuous back-up, as in docs/backup.md:
  # METASTORE_BACKUP_URL: s3://bucket/prefix
  {{- range $variable, $value := .Values.options }}
  {{ $variable }}: {{ quote $value }}
  {{- end }}
---
# For clients: leads to the members that are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {app.kubernetes.io/name: {{ $name }}}
spec:
  selector: {app.kubernetes.io/name: {{ $name }}}
  ports:
    - {name: client, port: 12380, targetPort: client}
---
# Gives each member its DNS name. Members must find each other before any of them is ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-peers
  labels: {app.kubernetes.io/name: {{ $name }}}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: {{ $name }}}
  ports:
    - {name: client, port: 12380, targetPort: client}
    - {name: peer, port: 12379, targetPort: peer}
    - {name: monitoring, port: 12381, targetPort: monitoring}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {app.kubernetes.io/name: {{ $name }}}
spec:
  serviceName: {{ $name }}-peers
  replicas: {{ .Values.replicas }}
  ordinals: {start: 1}
  # The first start needs all founders at once.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app.kubernetes.io/name: {{ $name }}}
  template:
    metadata:
      labels: {app.kubernetes.io/name: {{ $name }}}
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "12381"
        prometheus.io/path: /-/metrics
        # Makes other options restart the pods.
        checksum/options: {{ toJson .Values.options | sha256sum | trunc 16 | quote }}
    spec:
      {{- include "metastore.podSettings" . | nindent 6 }}
      {{- if .Values.oneMemberPerNode }}
      # Two members on one node would fail together.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: {{ $name }}}
      {{- end }}
      containers:
        - name: metastore
          {{- include "metastore.containerSettings" . | nindent 10 }}
          envFrom:
            - configMapRef: {name: {{ $name }}}
            # Credentials for METASTORE_BACKUP_URL, such as AWS_ACCESS_KEY_ID.
            - secretRef: {name: {{ $name }}-backup-store, optional: true}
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
              value: {{ include "metastore.peerUrl" (list . "$(POD_NAME)") }}
            - {name: METASTORE_DATA_DIR, value: /var/lib/metastore}
            - {name: METASTORE_HOST, value: 0.0.0.0}
            # Without this, a start would wait until the pod's own name has its new address.
            - {name: METASTORE_PEER_HOST, value: 0.0.0.0}
            # Probes and metrics stay on plain HTTP, also with TLS and users.
            - {name: METASTORE_METRICS_PORT, value: "12381"}
            {{- if .Values.tls.secretName }}
            - {name: METASTORE_CERT_FILE, value: /tls/tls.crt}
            - {name: METASTORE_KEY_FILE, value: /tls/tls.key}
            - {name: METASTORE_TRUSTED_CA_FILE, value: /tls/ca.crt}
            - {name: METASTORE_PEER_CERT_FILE, value: /tls/tls.crt}
            - {name: METASTORE_PEER_KEY_FILE, value: /tls/tls.key}
            - {name: METASTORE_PEER_TRUSTED_CA_FILE, value: /tls/ca.crt}
            # For the commands that are run in the pod.
            - {name: METASTORE_ENDPOINTS, value: "https://$(POD_NAME).{{ $name }}-peers:12380"}
            - {name: METASTORE_CACERT, value: /tls/ca.crt}
            - {name: METASTORE_CERT, value: /tls/tls.crt}
            - {name: METASTORE_KEY, value: /tls/tls.key}
            {{- end }}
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
            requests: {cpu: {{ .Values.cpu }}, memory: {{ .Values.memory }}}
            limits: {memory: {{ .Values.memory }}}
          volumeMounts:
            - {name: data, mountPath: /var/lib/metastore}
            - {name: tmp, mountPath: /tmp}
            {{- if .Values.tls.secretName }}
            - {name: tls, mountPath: /tls, readOnly: true}
            {{- end }}
      volumes:
        - {name: tmp, emptyDir: {}}
        {{- with .Values.tls.secretName }}
        - {name: tls, secret: {secretName: {{ . }}, defaultMode: 288}}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        {{- include "metastore.claim" (list . .Values.storage) | nindent 8 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {app.kubernetes.io/name: {{ $name }}}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: {{ $name }}}
---
# Only members reach the peer port. Everybody reaches the others.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
  labels: {app.kubernetes.io/name: {{ $name }}}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: {{ $name }}}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - {port: client}
        - {port: monitoring}
    - ports:
        - {port: peer}
      from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: {{ $name }}}
