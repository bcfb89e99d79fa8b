# The images of Annulus. Each contains one binary and its shared libraries.
#
#   docker build --target node --tag localhost/annulus-node:dev .
#   docker build --target operator --tag localhost/annulus-operator:dev .
#
# images/build.sh, which `make release` and the tests use, replaces the stage `compiled` with binaries from the host.

# An image with Rust, a C compiler, Bash and glibc 2.34 or later.
ARG BUILDER=docker.io/library/rust:1.100.1-slim-bookworm

FROM ${BUILDER} AS compiled
# The Cargo profile: release, or fast for link-time optimization.
ARG PROFILE=release
WORKDIR /src
COPY . .
RUN cargo build --locked --profile "$PROFILE" --package annulus-node --package annulus-operator && \
    images/rootfs.sh "target/$PROFILE" /rootfs node operator

FROM scratch AS operator
LABEL org.opencontainers.image.title="annulus-operator" \
      org.opencontainers.image.description="Runs Annulus key-value clusters on Kubernetes" \
      org.opencontainers.image.licenses="Apache-2.0"
COPY --from=compiled /rootfs/operator /
USER 65532:65532
ENTRYPOINT ["/usr/local/bin/annulus-operator"]

FROM scratch AS node
LABEL org.opencontainers.image.title="annulus-node" \
      org.opencontainers.image.description="Leaderless, disk-backed, Redis-compatible key-value store" \
      org.opencontainers.image.licenses="Apache-2.0"
COPY --from=compiled /rootfs/node /
USER 65532:65532
ENTRYPOINT ["/usr/local/bin/annulus-node"]
