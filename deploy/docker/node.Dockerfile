# A node, or the command line. scripts/build-images.sh builds it; the context has the static binary and CA certificates.
ARG BASE=scratch
FROM ${BASE}
COPY hodei-node /usr/bin/hodei-node
# For buckets with TLS.
COPY certs /etc/ssl/certs
# The licences. With `empty` and the wildcard, a context without them builds too.
COPY empty hodei-node.doc* /usr/share/doc/hodei-node/
# New volumes get the owner of the directory that they cover.
COPY --chown=65532:65532 empty /var/lib/hodei
COPY --chown=65532:65532 empty /bootstrap/nodes
COPY --chown=65532:65532 empty /bootstrap/agents
COPY --chown=65532:65532 empty /bootstrap/admin
USER 65532:65532
ENV HODEI_DATA_DIR=/var/lib/hodei
EXPOSE 50051 8080
ENTRYPOINT ["/usr/bin/hodei-node"]
