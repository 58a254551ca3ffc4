# The images of `cargo xtask images`, for a container engine. Each program is a target:
#   docker build -f Containerfile --build-arg REVISION=$(git rev-parse HEAD) --target basaltd -t basalt.local/basaltd:0.4.0 .
ARG BUILDER=docker.io/library/rust:1.95-bookworm

FROM ${BUILDER} AS build
WORKDIR /source
COPY . .
RUN cargo xtask images --unpacked --out /images

FROM scratch AS empty
ARG REVISION=unknown
LABEL org.opencontainers.image.version=0.4.0 org.opencontainers.image.revision=${REVISION}
ENV PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin

FROM empty AS basalt-operator
LABEL org.opencontainers.image.title=basalt-operator
COPY --from=build /images/basalt-operator/ /
USER 65532:65532
ENTRYPOINT ["/usr/local/bin/basalt-operator"]

FROM empty AS basalt-control
LABEL org.opencontainers.image.title=basalt-control
COPY --from=build /images/basalt-control/ /
USER 65532:65532
ENTRYPOINT ["/usr/local/bin/basalt-control"]

FROM empty AS kubectl-basalt
LABEL org.opencontainers.image.title=kubectl-basalt
COPY --from=build /images/kubectl-basalt/ /
USER 65532:65532
ENTRYPOINT ["/usr/local/bin/kubectl-basalt"]

FROM empty AS basaltd
LABEL org.opencontainers.image.title=basaltd
COPY --from=build /images/basaltd/ /
USER 0:0
ENTRYPOINT ["/usr/local/bin/basaltd"]

FROM empty AS basalt-csi
LABEL org.opencontainers.image.title=basalt-csi
COPY --from=build /images/basalt-csi/ /
USER 0:0
ENTRYPOINT ["/usr/local/bin/basalt-csi"]

FROM empty AS basalt-initiator
LABEL org.opencontainers.image.title=basalt-initiator
COPY --from=build /images/basalt-initiator/ /
USER 0:0
ENTRYPOINT ["/usr/local/bin/basalt-initiator"]

FROM empty AS basalt-transfer
LABEL org.opencontainers.image.title=basalt-transfer
COPY --from=build /images/basalt-transfer/ /
USER 0:0
