# syntax=docker/dockerfile:1
# From the repository: docker build -f deploy/docker/Dockerfile -t wharf .
# The last stage is the node: no shell, no package manager, no root. `--target worker` makes an image
# for `wharf work --exec`, which runs programs and so has a shell.

FROM rust:1.88-bookworm AS build
WORKDIR /wharf
COPY Cargo.toml Cargo.lock ./
COPY .cargo .cargo
COPY proto proto
COPY src src
COPY tests/testkit tests/testkit
# The manifests name tests and benches. They are not built here, but their files must exist.
RUN mkdir -p tests/it tests/compat benches && touch tests/it/main.rs tests/compat/main.rs tests/tidy.rs tests/languages.rs benches/machine.rs benches/log.rs benches/encoding.rs benches/timing.rs \
 && cargo build --profile dist --locked --bin wharf \
 && mkdir /data

FROM debian:bookworm-slim AS worker
COPY --from=build /wharf/target/dist/wharf /usr/local/bin/wharf
USER 65532:65532
ENTRYPOINT ["/usr/local/bin/wharf", "work"]

FROM gcr.io/distroless/cc-debian12:nonroot
COPY --from=build /wharf/target/dist/wharf /usr/local/bin/wharf
# A new volume takes over owner and mode; a node refuses a directory that others can read.
COPY --from=build --chown=65532:65532 --chmod=0700 /data /var/lib/wharf
USER 65532:65532
VOLUME /var/lib/wharf
EXPOSE 7411 7412 7413
# Whether it lives, not whether there is a leader: a restart heals no partition.
HEALTHCHECK --interval=10s --timeout=5s --start-period=5m --start-interval=1s \
  CMD ["/usr/local/bin/wharf", "health", "--live"]
STOPSIGNAL SIGTERM
ENTRYPOINT ["/usr/local/bin/wharf"]
CMD ["serve"]
