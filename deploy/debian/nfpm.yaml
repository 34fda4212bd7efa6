# The Debian package. `make deb` sets the variables and runs nfpm in the root of the repository.
name: kvnode
version: ${VERSION}
version_schema: none
arch: ${ARCHITECTURE}
section: database
priority: optional
maintainer: The kvnode maintainers
license: Apache-2.0
description: |
  replicated key-value store with strong and eventual consistency
  This package contains the server kvnode, its systemd units and the
  command-line tool kvctl.
depends:
  - libc6 (>= ${GLIBC})
  - libffi8
  - libstdc++6
  - procps # The unit reloads a node with /bin/kill.
  - systemd (>= 252)
recommends:
  - ca-certificates # Backups to an object store need it.
umask: 0o022
contents:
  - { src: "${ENVIRONMENT}", dst: /opt/kvnode, type: tree, expand: true }
  - { src: /opt/kvnode/bin/kvctl, dst: /usr/bin/kvctl, type: symlink }
  - { src: /opt/kvnode/bin/kvnode, dst: /usr/bin/kvnode, type: symlink }
  - { src: systemd/kvnode@.service, dst: /usr/lib/systemd/system/kvnode@.service, file_info: &data { mode: 0o644 } }
  - { src: systemd/kvnode.target, dst: /usr/lib/systemd/system/kvnode.target, file_info: *data }
  - { src: systemd/kvnode.sysusers, dst: /usr/lib/sysusers.d/kvnode.conf, file_info: *data }
  - { src: systemd/kvnode.tmpfiles, dst: /usr/lib/tmpfiles.d/kvnode.conf, file_info: *data }
  - { src: systemd/examples/*, dst: /usr/share/kvnode/examples/, file_info: *data }
  - { src: LICENSE, dst: /usr/share/doc/kvnode/copyright, file_info: *data }
  - { src: CHANGELOG.md, dst: /usr/share/doc/kvnode/CHANGELOG.md, file_info: *data }
scripts:
  postinstall: deploy/debian/postinst
  preremove: deploy/debian/prerm
  postremove: deploy/debian/postrm
deb:
  compression: zstd
