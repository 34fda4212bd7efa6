# The image of kvnode and kvctl. docs/containers.md explains how to build and run it.
#
#     podman build --format docker -t kvnode -t kvnode:0.3.0 .
#     docker build -f Containerfile -t kvnode -t kvnode:0.3.0 .

# The base must be Debian 12 or newer, with Python 3.14 or newer and its headers in /usr/local.
ARG BASE=python:3.14-slim

FROM ${BASE} AS builder
# With 0, the sources are installed as pure Python. A compiled wheel in dist/ is used in either case.
ARG COMPILE=1
COPY . /src
# Both secrets are optional, and neither is stored in a layer.
RUN --mount=type=secret,id=pip.conf,target=/etc/pip.conf --mount=type=secret,id=ca.crt \
    bash /src/deploy/image/install.sh /opt/kvnode

FROM ${BASE}
# The base has no bytecode for the standard library, and a node cannot write any to a read-only root.
RUN rm -rf /usr/local/bin/pip* /usr/local/lib/python3.*/ensurepip /usr/local/lib/python3.*/site-packages/pip* \
    && python3 -m compileall -q -j 0 --invalidation-mode unchecked-hash \
        "$(python3 -c 'import sysconfig; print(sysconfig.get_path("stdlib"))')" \
    && groupadd --gid 10001 kvnode \
    && useradd --uid 10001 --gid 10001 --home-dir /var/lib/kvnode --shell /usr/sbin/nologin kvnode \
    && install --directory --owner 10001 --group 10001 --mode 750 /var/lib/kvnode
COPY --from=builder /opt/kvnode /opt/kvnode
RUN ln -s /opt/kvnode/bin/kvnode /opt/kvnode/bin/kvctl /opt/kvnode/bin/kvnode-ready /usr/local/bin/
LABEL org.opencontainers.image.title="kvnode" \
    org.opencontainers.image.description="A replicated key-value store" \
    org.opencontainers.image.licenses="Apache-2.0"
USER 10001:10001
VOLUME /var/lib/kvnode
EXPOSE 7401 9401
# Podman drops this instruction unless the image is built with `--format docker`.
HEALTHCHECK --interval=10s --timeout=5s --start-period=60s CMD ["kvnode-ready"]
ENTRYPOINT ["kvnode"]
# The preset runs a single node without TLS. It is part of the command and not of the environment, so that
# no other command inherits it.
CMD ["run", "--preset", "container"]
