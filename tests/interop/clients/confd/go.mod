module confd

go 1.27.0

tool github.com/kelseyhightower/confd

require (
	github.com/BurntSushi/toml v0.3.0
	github.com/aws/aws-sdk-go v1.13.41
	github.com/coreos/etcd v3.3.4+incompatible
	github.com/coreos/go-semver v0.2.0
	github.com/fsnotify/fsnotify v1.4.7
	github.com/garyburd/redigo v1.6.0
	github.com/go-ini/ini v1.36.0
	github.com/gogo/protobuf v1.0.0
	github.com/golang/protobuf v1.5.4
	github.com/golang/snappy v0.0.4
	github.com/hashicorp/consul v1.0.7
	github.com/hashicorp/errwrap v1.1.0
	github.com/hashicorp/go-cleanhttp v0.5.2
	github.com/hashicorp/go-multierror v1.1.1
	github.com/hashicorp/go-rootcerts v1.0.2
	github.com/hashicorp/hcl v1.0.0
	github.com/hashicorp/serf v0.8.1
	github.com/hashicorp/vault v0.10.1
	github.com/jmespath/go-jmespath v0.4.0
	github.com/kelseyhightower/confd v0.16.0
	github.com/kelseyhightower/memkv v0.1.1
	github.com/mitchellh/mapstructure v1.1.2
	github.com/ryanuber/go-glob v1.0.0
	github.com/samuel/go-zookeeper/zk v1.0.4
	github.com/sethgrid/pester v1.2.0
	github.com/sirupsen/logrus v1.0.5
	github.com/ugorji/go v1.1.1
	github.com/xordataexchange/crypt v0.0.3-0.20170626215501-b2862e3d0a77
	golang.org/x/crypto v0.52.0
	golang.org/x/net v0.55.0
	golang.org/x/sys v0.45.0
	golang.org/x/text v0.37.0
	google.golang.org/genproto/googleapis/rpc v0.0.0-20260414002931-afd174a4e478
	google.golang.org/grpc v1.11.3
	gopkg.in/yaml.v2 v2.2.8
)

require (
	github.com/hashicorp/go-sockaddr v1.0.7 // indirect
	golang.org/x/term v0.43.0 // indirect
	google.golang.org/protobuf v1.36.11 // indirect
)

// confd has no go.mod. Its clients of etcd and gRPC have the versions of its Gopkg.lock.
replace google.golang.org/grpc => google.golang.org/grpc v1.11.3

// The original has no release.
replace github.com/samuel/go-zookeeper/zk => github.com/go-zookeeper/zk v1.0.4
