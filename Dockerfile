# Builds the pgoutbox image (requires BuildKit): docker build -t pgoutbox .
#
# Like the image from `make dist`, it contains a static binary, CA certificates and an unprivileged user. It has no shell.

FROM rust:1-slim-bookworm AS build
WORKDIR /pgoutbox
COPY . .
# dev/dist installs the build tools that the base image lacks. The cache mounts keep downloaded and compiled
# dependencies between builds.
RUN --mount=type=cache,id=pgoutbox-registry,target=/usr/local/cargo/registry,sharing=locked \
    --mount=type=cache,id=pgoutbox-target,target=/pgoutbox/target,sharing=locked \
    dev/dist root /image

FROM scratch
COPY --from=build /image /
ENV PATH=/usr/bin
# Kubernetes can verify runAsNonRoot only for a numeric user ID.
USER 10001
EXPOSE 7432
ENTRYPOINT ["pgoutbox"]
CMD ["run", "-c", "/etc/pgoutbox/pgoutbox.yaml"]
