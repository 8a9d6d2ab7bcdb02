# An agent. Its jobs run in the same container, so BASE is an image with what they need. scripts/build-images.sh builds it;
# the context has the static binary.
ARG BASE=debian:12-slim
FROM ${BASE}
COPY hodei-agent /usr/bin/hodei-agent
# The licences. With `empty` and the wildcard, a context without them builds too.
COPY empty hodei-agent.doc* /usr/share/doc/hodei-agent/
# New volumes get the owner of the directory that they cover.
COPY --chown=65532:65532 empty /var/lib/hodei-agent
COPY --chown=65532:65532 empty /bootstrap/agents
USER 65532:65532
ENV HODEI_DATA_DIR=/var/lib/hodei-agent
ENTRYPOINT ["/usr/bin/hodei-agent"]
