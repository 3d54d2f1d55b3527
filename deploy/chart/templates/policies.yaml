{{- if .Values.networkPolicy }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}
spec:
  podSelector:
    matchLabels: {{ include "actd.labels" . }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 2379}, {port: 2381}]
    - ports: [{port: 2380}]
      from:
        - podSelector:
            matchLabels: {{ include "actd.labels" . }}
{{- end }}
{{- if .Values.disruptionBudget.enabled }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
spec:
  maxUnavailable: {{ .Values.disruptionBudget.maxUnavailable }}
  selector:
    matchLabels: {{ include "actd.labels" . }}
{{- end }}
