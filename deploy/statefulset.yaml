# Three members on Kubernetes, each with a stable name and its own volume.
# Clients use TLS with the secret actd-client-tls (tls.crt, tls.key, ca.crt). The certificate must be valid for
# *.actd.default.svc and actd-client.default.svc.
# Links between members are not encrypted. The NetworkPolicy below closes port 2380 to other pods, if the cluster's
# network enforces policies.
apiVersion: v1
kind: Service
metadata:
  name: actd
spec:
  clusterIP: None
  publishNotReadyAddresses: true # members connect to each other before they are ready
  selector: {app: actd}
  ports:
    - {name: client, port: 2379}
    - {name: peer, port: 2380}
---
apiVersion: v1
kind: Service
metadata:
  name: actd-client
spec:
  selector: {app: actd}
  ports:
    - {name: client, port: 2379}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: actd
spec:
  podSelector:
    matchLabels: {app: actd}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 2379}, {port: 8080}]
    - ports: [{port: 2380}]
      from:
        - podSelector:
            matchLabels: {app: actd}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: actd
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: actd}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: actd
spec:
  serviceName: actd
  replicas: 3
  podManagementPolicy: Parallel # the first member becomes ready only after a second one has started
  selector:
    matchLabels: {app: actd}
  template:
    metadata:
      labels: {app: actd}
    spec:
      terminationGracePeriodSeconds: 60
      securityContext: {runAsNonRoot: true, runAsUser: 999, runAsGroup: 999, fsGroup: 999}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: actd}
      containers:
        - name: actd
          image: actd
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
          command:
            - actd
            - --name=$(POD_NAME)
            - --data-dir=/var/lib/actd/data
            - --listen-client-urls=https://0.0.0.0:2379
            - --advertise-client-urls=https://$(POD_NAME).actd.default.svc:2379
            - --cert-file=/etc/actd/tls/tls.crt
            - --key-file=/etc/actd/tls/tls.key
            - --trusted-ca-file=/etc/actd/tls/ca.crt
            - --client-cert-auth
            - --listen-metrics-urls=http://0.0.0.0:8080
            - --listen-peer-urls=http://0.0.0.0:2380
            - --initial-advertise-peer-urls=http://$(POD_NAME).actd:2380
            - --initial-cluster=actd-0=http://actd-0.actd:2380,actd-1=http://actd-1.actd:2380,actd-2=http://actd-2.actd:2380
            - --initial-cluster-token=actd-on-kubernetes
            - --auto-compaction-retention=1h
            - --allow-insecure-listen # ports 2380 and 8080 are not encrypted
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: pages, containerPort: 8080}
          startupProbe: # not /readyz, because the snapshot for a new member can take any time
            httpGet: {path: /livez, port: pages}
            periodSeconds: 2
            failureThreshold: 150
          livenessProbe:
            httpGet: {path: /livez, port: pages}
            periodSeconds: 5
            timeoutSeconds: 15
          readinessProbe:
            httpGet: {path: /readyz, port: pages}
            periodSeconds: 5
            timeoutSeconds: 15
          volumeMounts:
            - {name: data, mountPath: /var/lib/actd}
            - {name: tls, mountPath: /etc/actd/tls, readOnly: true}
      volumes:
        - name: tls
          secret: {secretName: actd-client-tls}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 10Gi}}
