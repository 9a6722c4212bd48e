# The image of Quorate: the server, which is the entry point, and the operator.
#
# `operator/build-image` chooses the files. It also makes the whole image, without a container engine.
# `--build-arg PROFILE=trial` builds much faster, but without optimization.
FROM docker.io/library/rust:1.100-slim-bookworm AS tools
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates make python3
WORKDIR /quorate

# The same tree with empty sources. An edit of the server or the operator leaves this tree equal, so Docker keeps the
# layer with the dependencies. A cache mount would need BuildKit.
FROM tools AS manifests
COPY . .
RUN find . -path ./proto -prune -o -type f ! -name '*.toml' ! -name Cargo.lock -exec truncate --size 0 {} +

FROM tools AS build
ARG PROFILE=small
COPY --from=manifests /quorate .
RUN cargo build --profile "$PROFILE" --locked --package quorate-server --package quorate-operator --lib
COPY . .
# Cargo compares modification times, and the copied files are older than the empty libraries.
RUN touch server/src/lib.rs server/*/src/lib.rs operator/src/lib.rs \
    && cargo build --profile "$PROFILE" --locked --package quorate-server --package quorate-operator --bin quorate --bin quorate-operator
RUN operator/build-image quorate:files /image.tar --server "target/$PROFILE/quorate" --operator "target/$PROFILE/quorate-operator" \
    && mkdir /image \
    && tar -xOf /image.tar --wildcards '*/layer.tar' | tar -xC /image

FROM scratch
COPY --from=build /image/ /
USER 65532:65532
WORKDIR /data
ENV PATH=/usr/local/bin
ENTRYPOINT ["/usr/local/bin/quorate"]
