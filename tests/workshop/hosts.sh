# Four hosts for docs/operations.md, as network namespaces: 10.0.0.1 to 10.0.0.4. The page's shell reads this file.
ip link add name hub up type bridge
for n in 1 2 3 4; do
  ip netns add host$n
  ip link add port$n up master hub type veth peer name eth0 netns host$n
  ip -n host$n address add 10.0.0.$n/24 dev eth0
  ip -n host$n link set eth0 up
  ip -n host$n link set lo up
done
mkdir bucket new-bucket
URL=file://$PWD/bucket
export ETCDCTL_COMMAND_TIMEOUT=30s

# Later commands run on this host.
on() { host=$1 DIR=$PWD/host$1; }
actd() { ACTD_DIR=$DIR ip netns exec host$host actd "$@"; }
actdctl() { ACTD_DIR=$DIR ip netns exec host$host actdctl "$@"; }

start() { : > host$1.log; (on $1; shift; actd "$@" >> $DIR.log 2>&1 &); }
ready() { for n; do until grep -q 'ready to serve' host$n.log; do sleep 0.2; done; done; }
join() { for n; do start $n $(actd token | sed 's/^actd //; s/- <<< //'); ready $n; done; }
crash() { for n; do while ip netns pids host$n | xargs kill -9 2> /dev/null; do :; done; done; }
move() {
  ip -n host$1 address flush dev eth0
  ip -n host$1 address add 10.0.1.$1/24 dev eth0
  sed -i '/-urls:/s/10\.0\.0\./10.0.1./' host$1/actd.yaml
}
