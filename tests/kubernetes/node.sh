#!/usr/bin/env bash
# Runs the programs of a Kubernetes node, as the first process of new mount, PID, IPC and UTS namespaces.
# node.py starts it in the directory with the configuration, and passes the cgroups to join.
#
# The machine's files and kernel settings are read-only here. Everything except the logs is stored in memory,
# and disappears with this process.
set -euo pipefail
[ $$ = 1 ] || { echo "node.sh must not run outside its namespaces" >&2 && exit 1; }

if [ $# != 0 ]; then
	for cgroup; do echo 0 >"$cgroup/cgroup.procs"; done
	exec unshare --cgroup bash "$0"
fi

echo node >/proc/sys/kernel/hostname
mount --bind "$PWD" "$PWD"
cd "$PWD"
for path in /run /dev/shm /var/lib /var/log; do mount -t tmpfs -o mode=755 tmpfs $path; done
for number in $(seq "$VOLUMES"); do
	mount --mkdir -t tmpfs -o "mode=755,size=$VOLUME_SIZE_BYTES" tmpfs "/var/lib/volumes/$number"
	mkdir "/var/lib/volumes/$number/lost+found"
done

# New mounts show the node's own network devices, and its own cgroups as the roots.
hierarchies=$(grep -E ' /sys/fs/cgroup/[^ ]+ cgroup2? ' /proc/mounts)
umount --lazy /sys
mount -t sysfs sysfs /sys
mount -t tmpfs tmpfs /sys/fs/cgroup
while read -r _ path type options _; do mount --mkdir -t "$type" -o "$options" cgroup "$path"; done <<<"$hierarchies"

# The kubelet insists on these values, which would apply to the whole machine. It reads them from files instead.
for path in /proc/sys/{fs,kernel,vm}; do mount --bind -o ro "$path" "$path"; done
for setting in kernel/keys/root_maxbytes=25000000 kernel/keys/root_maxkeys=1000000 kernel/panic=10 \
	kernel/panic_on_oops=1 vm/overcommit_memory=1 vm/panic_on_oom=0; do
	file=$(mktemp)
	echo "${setting#*=}" >"$file"
	mount --bind "$file" "/proc/sys/${setting%=*}"
done
for path in /sys /; do mount -o remount,bind,ro $path; done
mount --make-rshared /

# Without a fixed address, the bridge would change its own whenever a pod starts or ends.
ip link set bridge address 02:00:00:00:00:01
ip route add default dev bridge
sysctl --quiet net.ipv4.ip_forward=1 net.bridge.bridge-nf-call-iptables=1

start() { "$@" >"$1.log" 2>&1 & }
start containerd --config containerd.toml
until [ -S /run/containerd/containerd.sock ]; do sleep 0.1; done
for image in "$IMAGES"/*.tar; do ctr --namespace k8s.io images import "$image"; done
start kube-scheduler --kubeconfig kubeconfig --leader-elect=false --secure-port 0
start kubelet --kubeconfig kubeconfig --config kubelet.json --node-ip "$ADDRESS"
# With 0, kube-proxy does not resize the machine's connection table.
start kube-proxy --kubeconfig kubeconfig --conntrack-max-per-core 0 --oom-score-adj 0
start coredns -conf Corefile
exec catatonit -P
