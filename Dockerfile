# The image of Quorate: the server, which is the entry point, and the operator.
#
# `operator/build-image` chooses the files. It also makes the whole image, without a container engine.
FROM docker.io/library/rust:1.95-slim-bookworm AS build
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates make python3
WORKDIR /quorate
COPY . .
RUN cargo build --profile small --locked --package quorate-server --package quorate-operator --bin quorate --bin quorate-operator
RUN operator/build-image quorate:files /image.tar --server target/small/quorate --operator target/small/quorate-operator \
    && mkdir /image \
    && tar -xOf /image.tar --wildcards '*/layer.tar' | tar -xC /image

FROM scratch
COPY --from=build /image/ /
USER 65532:65532
WORKDIR /data
ENV PATH=/usr/local/bin
ENTRYPOINT ["/usr/local/bin/quorate"]
