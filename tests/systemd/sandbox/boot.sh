#!/bin/bash
# Turns its namespaces into a disposable machine and executes systemd as PID 1. machine.py starts it as:
#
#     unshare --pid --fork --kill-child --mount --uts --ipc --net --propagation private boot.sh ROOT NAME CGROUP STAGE
#
# ROOT    an empty directory, over which the machine's root (a tmpfs) is mounted in this namespace only
# NAME    the machine's host name
# CGROUP  the name of the machine's cgroup
# STAGE   the unpacked Debian package. Its usr/ is overlaid on the host's /usr and its opt/
#         becomes /opt, both read-only. If STAGE is empty, kvnode is not installed, and apt can install it.
set -eu
export ROOT=$1 NAME=$2 CGROUP=$3 STAGE=$4

# Move into a new cgroup first. It becomes the root of the cgroup namespace that is created below.
mount -t tmpfs -o mode=755,size=3g machine "$ROOT" # It holds the fixed WALs of up to five nodes.
mkdir "$ROOT/cgroups"
mount -t cgroup2 cgroup2 "$ROOT/cgroups"
current=$(sed -n 's/^0:://p' /proc/self/cgroup)
mkdir -p "$ROOT/cgroups${current%/}/$CGROUP"
echo 0 >"$ROOT/cgroups${current%/}/$CGROUP/cgroup.procs"
umount "$ROOT/cgroups"
rmdir "$ROOT/cgroups"

in_the_machine() {
	cd "$ROOT"
	umask 022
	mkdir -p usr etc/systemd/system proc sys dev run tmp root home opt srv mnt var/{lib,cache,tmp,log/journal} outside
	chmod 1777 tmp var/tmp
	chmod 700 root
	ln -s /run var/run
	ln -s /run/lock var/lock
	for directory in bin sbin lib lib64; do ln -s "usr/$directory" "$directory"; done

	# Overlay the installed files on the host's programs. An overlay without an upper directory is read-only.
	if [ -n "$STAGE" ]; then
		mount -t overlay -o "lowerdir=$STAGE/usr:/usr" usr usr
		mount --bind "$STAGE/opt" opt
		mount -o remount,bind,ro opt
	else
		mkdir -p .usr/written .usr/work
		mount -t overlay -o lowerdir=/usr,upperdir=.usr/written,workdir=.usr/work usr usr
		mkdir -p .dpkg/{written,work} var/lib/{dpkg,apt/lists} var/{cache,log}/apt etc/apt/{apt.conf,preferences,sources.list}.d
		mount -t overlay -o lowerdir=/var/lib/dpkg,upperdir=.dpkg/written,workdir=.dpkg/work dpkg var/lib/dpkg
		: >var/lib/dpkg/statoverride # It names users and groups that exist only on the host.
		: >var/lib/dpkg/triggers/File # The host's other packages must not react to the installation.
	fi

	# Create a minimal /etc with the users root and nobody. systemd-sysusers creates the others.
	for file in ld.so.cache protocols services; do
		if [ -e "/etc/$file" ]; then cp "/etc/$file" etc/; fi
	done
	printf '%s\n' root:x:0:0::/root:/bin/sh nobody:x:65534:65534::/:/usr/sbin/nologin >etc/passwd
	printf '%s\n' root:x:0: tty:x:5: nogroup:x:65534: >etc/group
	printf '%s\n' 'passwd: files' 'group: files' 'hosts: files' >etc/nsswitch.conf
	printf '%s\n' '127.0.0.1 localhost' '::1 localhost' >etc/hosts
	echo "$NAME" >etc/hostname
	hostname "$NAME"
	tr -d - </proc/sys/kernel/random/uuid >etc/machine-id # An empty id would trigger first-boot setup.
	echo 'ID=lab' >etc/os-release
	: >etc/fstab
	ln -s /usr/share/zoneinfo/UTC etc/localtime
	for unit in dbus.service dbus.socket systemd-logind.service systemd-timesyncd.service; do
		ln -s /dev/null "etc/systemd/system/$unit"
	done

	# Set up /dev, /proc and /sys. The host's kernel settings are mounted read-only.
	mount -t tmpfs -o mode=755,nosuid devices dev
	for device in null:1:3 zero:1:5 full:1:7 random:1:8 urandom:1:9 tty:5:0; do
		IFS=: read -r name major minor <<<"$device"
		mknod -m 666 "dev/$name" c "$major" "$minor"
	done
	ln -s /proc/self/fd dev/fd
	for stream in 0:stdin 1:stdout 2:stderr; do ln -s "fd/${stream%:*}" "dev/${stream#*:}"; done
	mkdir dev/pts dev/shm dev/mqueue
	mount -t devpts -o newinstance,ptmxmode=666,mode=620,gid=5 devpts dev/pts
	ln -s pts/ptmx dev/ptmx
	mount -t tmpfs -o mode=1777,nosuid,nodev shm dev/shm
	mount -t proc -o nosuid,nodev,noexec proc proc
	mount --bind proc/sys proc/sys
	mount -o remount,bind,ro proc/sys
	mount -t sysfs -o nosuid,nodev,noexec sysfs sys
	mount -t cgroup2 -o nosuid,nodev,noexec cgroup2 sys/fs/cgroup
	mount -o remount,bind,ro sys
	mount -t tmpfs -o mode=755,nosuid,nodev run run

	pivot_root . outside
	cd /
	umount -l /outside
	rmdir /outside
	mount --make-rshared / # LoadCredential= needs mount propagation to pass credentials to services.

	# Keep the capabilities that a container manager would grant. Loading modules, raw I/O, setting the clock
	# and reading the kernel log are not among them.
	local capabilities=-all name
	for name in chown dac_override dac_read_search fowner fsetid ipc_owner kill lease linux_immutable mknod net_admin \
		net_bind_service net_broadcast net_raw setfcap setgid setpcap setuid sys_admin sys_boot sys_chroot sys_nice sys_ptrace; do
		capabilities+=,+$name
	done
	exec env -i container=lab PATH=/usr/sbin:/usr/bin \
		setpriv --bounding-set "$capabilities" /lib/systemd/systemd --unit=multi-user.target
}

export -f in_the_machine
exec unshare --cgroup bash -euc in_the_machine
