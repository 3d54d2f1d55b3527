{{- $name := .Release.Name }}
{{- $scheme := ternary "https" "http" .Values.tls.enabled }}
{{- $domain := printf "%s-members.%s.svc" $name .Release.Namespace }}
{{- $members := list }}
{{- range until (int .Values.members) }}
  {{- $members = append $members (printf "%s-%d=%s://%s-%d.%s:2380" $name . $scheme $name . $domain) }}
{{- end }}
{{- $peers := printf "members=%d,tls.enabled=%t" (len $members) .Values.tls.enabled }}
{{- $founded := lookup "v1" "PersistentVolumeClaim" .Release.Namespace (printf "data-%s-0" $name) | dig "metadata" "annotations" "actd/peers" $peers }}
{{- if ne $founded $peers }}
  {{- fail (printf "the chart cannot change the members or their URLs; keep %s, or install under another name" $founded) }}
{{- end }}
{{- $ready := lookup "apps/v1" "StatefulSet" .Release.Namespace $name | dig "status" "readyReplicas" 0 | int }}
{{- if and (lt $ready (len $members)) (gt (mul $ready 2) (len $members)) (not .Values.upgradeUnready) }}
  {{- fail "a member is not ready, and a rollout would stop others; if this one repairs it, set upgradeUnready=true" }}
{{- end }}
{{- if eq (mod (len $members) 2) 0 }}
  {{- fail "give an odd number of members, such as 3" }}
{{- end }}
{{- if and .Values.tls.serverSecret (eq .Values.tls.serverSecret .Values.tls.peerSecret) }}
  {{- fail "give tls.peerSecret a CA of its own, or each client could act as a member" }}
{{- end }}
{{- range keys (omit .Values.backup "url" "keep" "recipients" "credentialsSecret") }}
  {{- fail (printf "backup.%s is unknown; see values.yaml" .) }}
{{- end }}
{{- if hasPrefix "file:" .Values.backup.url }}
  {{- fail "the pods share no file system; give backup.url as s3://, gs:// or az://" }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{ include "actd.labels" . }}
spec:
  serviceName: {{ $name }}-members
  replicas: {{ len $members }}
  podManagementPolicy: Parallel # the first member becomes ready only after a second one has started
  selector:
    matchLabels: {{ include "actd.labels" . }}
  template:
    metadata:
      labels: {{ include "actd.labels" . }}
      annotations: {{ toJson .Values.podAnnotations }}
    spec:
      terminationGracePeriodSeconds: 60
      enableServiceLinks: false # variables such as ACTD_PORT would be read as flags
      automountServiceAccountToken: false
      serviceAccountName: {{ quote .Values.serviceAccountName }}
      imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 999
        runAsGroup: 999
        fsGroup: 999
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      {{- with .Values.spreadBy }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: {{ . }}
              labelSelector:
                matchLabels: {{ include "actd.labels" $ }}
      {{- end }}
      containers:
        - name: actd
          {{- /* No default: a bare name would run the image of whoever takes it at Docker Hub. */}}
          {{- $repository := required "set image.repository to where you have pushed the image" .Values.image.repository }}
          image: {{ $repository }}:{{ .Values.image.tag | default .Chart.AppVersion | required "set image.tag" }}
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
          {{- with .Values.backup.credentialsSecret }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          command:
            - actd
            - --name=$(POD_NAME)
            - --data-dir=/var/lib/actd/data
            - --listen-client-urls={{ $scheme }}://0.0.0.0:2379
            - --advertise-client-urls={{ $scheme }}://$(POD_NAME).{{ $domain }}:2379
            - --listen-peer-urls={{ $scheme }}://0.0.0.0:2380
            - --initial-advertise-peer-urls={{ $scheme }}://$(POD_NAME).{{ $domain }}:2380
            - --initial-cluster={{ join "," $members }}
            - --initial-cluster-token={{ $domain }}
            - --listen-metrics-urls=http://0.0.0.0:2381
            {{- if .Values.tls.enabled }}
            - --allow-insecure-listen # for the metrics
            - --cert-file=/etc/actd/server/tls.crt
            - --key-file=/etc/actd/server/tls.key
            {{- if .Values.tls.clientCertAuth }}
            - --trusted-ca-file=/etc/actd/server/ca.crt
            - --client-cert-auth
            {{- end }}
            - --peer-cert-file=/etc/actd/peer/tls.crt
            - --peer-key-file=/etc/actd/peer/tls.key
            - --peer-trusted-ca-file=/etc/actd/peer/ca.crt
            - --peer-client-cert-auth
            - --peer-skip-client-san-verification # DNS learns the address of a new pod late
            {{- end }}
            {{- if .Values.backup.url }}
            - --backup-url={{ .Values.backup.url }}
            - --backup-keep={{ .Values.backup.keep }}
            {{- /* Only an empty list means no encryption. An empty text is an unset variable, which actd refuses. */}}
            {{- if ne (toJson .Values.backup.recipients) "[]" }}
            - --backup-recipients={{ join "," .Values.backup.recipients }}
            {{- end }}
            {{- end }}
            {{- /* Without toJson, Helm prints a large number as 8e+09. */}}
            {{- range $flag, $value := .Values.flags }}
            - {{ printf "--%s=%s" $flag (kindIs "string" $value | ternary $value (toJson $value)) | quote }}
            {{- end }}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          resources: {{ toJson .Values.resources }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          startupProbe: # not /readyz, because the snapshot for a new member can take any time
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 15
            failureThreshold: 150
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 15
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 15
          volumeMounts:
            - {name: data, mountPath: /var/lib/actd}
            - {name: tmp, mountPath: /tmp}
            {{- if .Values.tls.enabled }}
            - {name: server, mountPath: /etc/actd/server, readOnly: true}
            - {name: peer, mountPath: /etc/actd/peer, readOnly: true}
            {{- end }}
      volumes:
        - {name: tmp, emptyDir: {}}
        {{- if .Values.tls.enabled }}
        - name: server
          secret:
            secretName: {{ required "set tls.serverSecret (docs/containers.md)" .Values.tls.serverSecret }}
        - name: peer
          secret:
            secretName: {{ required "set tls.peerSecret (docs/containers.md)" .Values.tls.peerSecret }}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
        annotations: {actd/peers: {{ quote $peers }}} # here, because volumes outlive `helm uninstall`
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size }}
