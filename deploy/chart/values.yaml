image:
  repository: "" # required: where you have pushed the release's image
  tag: "" # by default the chart's release
  pullSecrets: [] # as [{name: registry}]

members: 3 # cannot be changed after the installation
upgradeUnready: false # upgrade although a member is not ready, which can cost the quorum; set it back afterwards

tls:
  enabled: true
  # Secrets with tls.crt, tls.key and ca.crt. Use two CAs, or each client could act as a member.
  serverSecret: "" # for NAME.NAMESPACE.svc and *.NAME-members.NAMESPACE.svc
  peerSecret: "" # for *.NAME-members.NAMESPACE.svc, as a server and as a client
  clientCertAuth: true

backup:
  url: "" # s3://, gs:// or az://
  keep: 30d
  recipients: [] # public keys of age
  credentialsSecret: "" # its keys become variables, such as AWS_ACCESS_KEY_ID

resources:
  requests: {cpu: "1", memory: 1Gi}

storage:
  size: 10Gi
  className: "" # by default the cluster's

disruptionBudget:
  enabled: true
  maxUnavailable: 1

networkPolicy: true # only members reach the peer port
spreadBy: kubernetes.io/hostname # no two members share this label of their nodes; "" lets them
nodeSelector: {}
tolerations: []
podAnnotations: {}
serviceAccountName: ""

flags: # any of `actd --help-flags`
  auto-compaction-retention: 24h
  auto-disarm-nospace: true
