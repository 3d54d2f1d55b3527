#!/bin/sh
# Kubernetes with one node, with its files in the current directory. Run it as process 1 of new namespaces for mounts,
# network and processes, so that everything ends with it. It imports the images *.tar, of which one is localhost/pause.
set -eu
address=10.99.0.1
for folder in /run /var/lib /var/log /usr/libexec /opt/cni /opt/containerd; do
  mkdir -p ".$folder" "$folder"
  mount --bind ".$folder" "$folder"
done
mount --make-rshared /
# The kubelet would change these for the whole machine.
for setting in vm/overcommit_memory vm/panic_on_oom kernel/panic kernel/panic_on_oops kernel/keys/root_maxkeys kernel/keys/root_maxbytes; do
  echo 0 >"${setting##*/}"
  mount --bind "${setting##*/}" "/proc/sys/$setting"
done
ip link set lo up
ip link add pods address 02:00:00:00:00:01 type bridge
ip address add $address/24 dev pods
ip link set pods up
ip route add default dev pods

mkdir cni
cat >cni/pods.conflist <<END
{"cniVersion": "0.4.0", "name": "pods",
 "plugins": [{"type": "bridge", "bridge": "pods", "ipam": {"type": "host-local", "subnet": "10.99.0.0/24"}}]}
END
cat >containerd.toml <<END
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:latest"
restrict_oom_score_adj = true
cni = {bin_dir = "/usr/lib/cni", conf_dir = "$PWD/cni"}
END
cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
oomScoreAdj: 1000 # root cannot lower it on every machine
cgroupsPerQOS: false
enforceNodeAllocatable: []
failSwapOn: false
makeIPTablesUtilChains: false
evictionHard: {nodefs.available: 0%}
imageGCHighThresholdPercent: 100
clusterDNS: [$address]
clusterDomain: cluster.local
resolvConf: ""
END
cat >Corefile <<END
. {
  kubernetes cluster.local {
    kubeconfig $KUBECONFIG test
  }
  template ANY ANY svc {
    rcode NXDOMAIN
  }
}
END
cat >"$KUBECONFIG" <<END
apiVersion: v1
kind: Config
current-context: test
contexts: [{name: test, context: {cluster: test, user: test}}]
clusters: [{name: test, cluster: {server: "https://$address:6443", insecure-skip-tls-verify: true}}]
users: [{name: test, user: {token: test}}]
END
echo test,admin,1,system:masters >tokens
openssl genrsa -out accounts.key 2048
printf 'nameserver %s\nsearch cluster.local\noptions ndots:5\n' $address >resolv.conf
mount --bind resolv.conf /etc/resolv.conf

start() { "$@" >"$1.log" 2>&1 & }
start containerd --config containerd.toml
start etcd
start kube-apiserver --etcd-servers=http://127.0.0.1:2379 --advertise-address=$address --cert-dir=. --token-auth-file=tokens --watch-cache=false \
  --service-account-issuer=test --service-account-key-file=accounts.key --service-account-signing-key-file=accounts.key
for image in *.tar; do ctr --connect-timeout 1m --namespace k8s.io images import "$image"; done
curl --silent --fail --insecure --noproxy '*' --retry 180 --retry-delay 1 --retry-all-errors --oauth2-bearer test https://$address:6443/readyz
start kube-controller-manager --kubeconfig="$KUBECONFIG" --leader-elect=false --secure-port=0 \
  --controllers=statefulset,disruption,endpoint,endpointslice,persistentvolume-binder,serviceaccount,nodelifecycle,garbagecollector
start kube-scheduler --kubeconfig="$KUBECONFIG" --leader-elect=false --secure-port=0
start kubelet --kubeconfig="$KUBECONFIG" --config=kubelet.yaml --hostname-override=node --node-ip=$address
start coredns
touch started
wait
