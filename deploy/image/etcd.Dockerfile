# Image that stands where etcd's does, as in the static pod of kubeadm: see docs/kubeadm.md.
# Beside the files of the release: docker build -f etcd.Dockerfile -t etcd:3.7.1-metastore.@VERSION@ .
FROM scratch
ADD metastore-@VERSION@-linux-amd64-rootfs.tar.gz /
# Only root can read the keys and the data that kubeadm mounts.
USER 0:0
ENV PATH=/usr/local/bin:/usr/bin
EXPOSE 2379 2380
CMD ["/usr/local/bin/etcd"]
