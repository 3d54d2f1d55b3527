apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{ include "actd.labels" . }}
spec:
  selector: {{ include "actd.labels" . }}
  ports:
    - {name: client, port: 2379}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-members
  labels: {{ include "actd.labels" . }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true # members connect to each other before they are ready
  selector: {{ include "actd.labels" . }}
  ports:
    - {name: client, port: 2379}
    - {name: peer, port: 2380}
    - {name: metrics, port: 2381}
