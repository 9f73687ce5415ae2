# syntax=docker/dockerfile:1
# From the top of the source: docker build -f deploy/Dockerfile -t metastore:0.1.0 .

FROM rust:1.100-slim-trixie AS build
RUN apt-get update \
    && apt-get install -y --no-install-recommends g++ make libclang-dev \
    && rm -rf /var/lib/apt/lists/*
WORKDIR /source
COPY . .
# The first build compiles RocksDB, which takes long. The caches keep it for the next one.
RUN --mount=type=cache,target=/usr/local/cargo/registry \
    --mount=type=cache,target=/source/target \
    cargo build --locked --release --package metastore --bin metastore \
    && install target/release/metastore /usr/local/bin/

FROM debian:trixie-slim
# curl is for health checks, the certificates are for clients of an https:// member.
RUN apt-get update \
    && apt-get install -y --no-install-recommends ca-certificates curl libstdc++6 \
    && rm -rf /var/lib/apt/lists/* \
    && groupadd --gid 10001 metastore \
    && useradd --uid 10001 --gid metastore --no-create-home --shell /usr/sbin/nologin metastore \
    && install -d -o metastore -g metastore -m 700 /var/lib/metastore
COPY --from=build /usr/local/bin/metastore /usr/local/bin/
USER 10001:10001
# A new volume takes its owner from this directory.
VOLUME /var/lib/metastore
WORKDIR /var/lib/metastore
# Port mappings do not reach a loopback address.
ENV METASTORE_DATA_DIR=/var/lib/metastore METASTORE_HOST=0.0.0.0
EXPOSE 12379 12380
ENTRYPOINT ["metastore"]
