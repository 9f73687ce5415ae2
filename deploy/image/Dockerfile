# Image of a release: the program, its libraries and no shell.
# Beside the files of the release: docker build -t metastore:@VERSION@ .
FROM scratch
ADD metastore-@VERSION@-linux-amd64-rootfs.tar.gz /
USER 10001:10001
VOLUME /var/lib/metastore
WORKDIR /var/lib/metastore
# Port mappings do not reach a loopback address.
ENV PATH=/usr/bin METASTORE_DATA_DIR=/var/lib/metastore METASTORE_HOST=0.0.0.0
EXPOSE 12379 12380
ENTRYPOINT ["/usr/bin/metastore"]
