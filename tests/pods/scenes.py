"""Takes the manifests through the tasks of docs/kubernetes.md. scripts/manifests.sh runs this."""

import json
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

from kubelet import Node, read_manifest

MANIFEST = Path("deploy/kubernetes/metastore.yaml")
RESTORE = Path("deploy/kubernetes/restore/job.yaml")
# The manifest from before members healed themselves.
PREVIOUS = Path("tests/pods/previous.yaml")


class Cluster:
    """The pods, and the keys that they have acknowledged."""

    def __init__(self, node: Node, work: Path) -> None:
        self.node = node
        self.work = work
        self.keys: list[str] = []

    def ask(self, line: str, ordinal: int = 1) -> str:
        done = self.node.pods[ordinal].execute(line)
        assert done.returncode == 0, f"metastore {line}: {done.stderr}"
        return done.stdout

    def ids(self) -> dict[str, str]:
        """Returns the id of each member by its pod. All must be voters."""
        # The list is the member's own, so a linearizable read comes first.
        self.ask("health")
        members = [json.loads(line) for line in self.ask("member list -o json").splitlines()]
        members = members[0] if isinstance(members[0], list) else members
        assert not any(member["learner"] for member in members), members
        return {it["peer_urls"][0].split("//")[1].split(".")[0]: it["id"] for it in members}

    def check(self) -> None:
        """Checks that exactly the pods are the members, and that each has all keys and a new one."""
        self.node.await_ready()
        self.keys.append(f"key-{len(self.keys)}")
        self.ask(f"put {self.keys[-1]} value", max(self.node.pods))
        for ordinal in self.node.pods:
            assert sorted(self.ask("ls key-", ordinal).split()) == sorted(self.keys)
        assert self.ids().keys() == {pod.name for pod in self.node.pods.values()}

    def lose_volumes(self, *ordinals: int) -> None:
        for ordinal in ordinals:
            self.node.delete_pod(ordinal)
            self.node.delete_claim(ordinal)
        for ordinal in ordinals:
            self.node.create_pod(ordinal)

    def back_up(self) -> None:
        job = self.node.objects["CronJob", "metastore-snapshot"]["spec"]["jobTemplate"]["spec"]
        assert self.node.run_job(job), "the back-up has failed"


def first_start(cluster: Cluster) -> None:
    cluster.node.apply(MANIFEST)


def rolling_restart(cluster: Cluster) -> None:
    before = cluster.ids()
    cluster.node.restart_in_turn()
    assert cluster.ids() == before


def each_volume_is_deleted_in_turn(cluster: Cluster) -> None:
    for ordinal in sorted(cluster.node.pods):
        before = cluster.ids()
        cluster.lose_volumes(ordinal)
        cluster.check()
        changed = [name for name, new in cluster.ids().items() if new != before[name]]
        assert changed == [f"metastore-{ordinal}"]


def scaling_to_five_and_back(cluster: Cluster) -> None:
    # The second time, the pods find the volumes of members that were removed.
    for _ in range(2):
        cluster.node.scale(5)
        cluster.check()
        for ordinal in [5, 4]:
            cluster.ask(f"member remove metastore-{ordinal} --yes")
            removed = cluster.node.pods[ordinal]
            cluster.node.until("it rests", lambda pod=removed: "stop it" in pod.log.read_text())
            assert removed.passes("livenessProbe") and not removed.passes("readinessProbe")
        cluster.node.scale(3)
        cluster.check()


def all_pods_are_deleted(cluster: Cluster) -> None:
    before = cluster.ids()
    cluster.node.scale(0)
    cluster.node.scale(3)
    cluster.node.await_ready()
    assert cluster.ids() == before


def a_majority_is_lost(cluster: Cluster) -> None:
    node = cluster.node
    cluster.lose_volumes(1, 2)
    for pod in node.pods.values():
        node.until("it advises", lambda pod=pod: "--force-new-cluster" in pod.log.read_text())
    options = node.objects["ConfigMap", "metastore"]["data"]
    options["METASTORE_FORCE_NEW_CLUSTER"] = "true"
    node.delete_pod(3)
    node.create_pod(3)
    node.await_ready()
    del options["METASTORE_FORCE_NEW_CLUSTER"]
    node.restart_in_turn()


def restore(cluster: Cluster) -> None:
    node = cluster.node
    job = read_manifest(RESTORE)["Job", "metastore-restore"]["spec"]
    cluster.back_up()
    cluster.check()
    cluster.back_up()
    cluster.ask("put key-after-the-back-up value")
    node.scale(0)
    assert not node.run_job(job), "a restore must not replace data"
    for ordinal in range(1, 6):
        node.delete_claim(ordinal)
    assert node.run_job(job), "the restore has failed"
    node.scale(3)


def previous_manifest(cluster: Cluster) -> None:
    cluster.node.apply(PREVIOUS)


def upgrade_in_place(cluster: Cluster) -> None:
    before = cluster.ids()
    cluster.node.apply(MANIFEST)
    assert cluster.ids() == before


def a_volume_is_deleted(cluster: Cluster) -> None:
    cluster.lose_volumes(2)


def first_start_with_tls(cluster: Cluster) -> None:
    secret = cluster.node.dir / "secrets/metastore-tls"
    secret.mkdir(parents=True)
    program = cluster.node.image / "usr/bin/metastore"
    hosts = ",".join(["metastore", *(f"metastore-{n}.metastore-peers" for n in range(1, 10))])
    for line in [["ca"], ["member", hosts]]:
        subprocess.run([program, "cert", *line], cwd=secret, check=True, capture_output=True)
    files = {"ca.crt": "ca.crt", "tls.crt": "member-metastore.crt", "tls.key": "member-metastore.key"}
    for name, made in files.items():
        shutil.copy(secret / "certs" / made, secret / name)
        shutil.chown(secret / name, 0, 10001)
        (secret / name).chmod(0o440)
    cluster.node.apply(cluster.work / "tls.yaml")


def back_up(cluster: Cluster) -> None:
    cluster.back_up()


STORIES: list[list[Callable[[Cluster], None]]] = [
    [
        first_start,
        rolling_restart,
        each_volume_is_deleted_in_turn,
        scaling_to_five_and_back,
        all_pods_are_deleted,
        a_majority_is_lost,
        restore,
    ],
    [previous_manifest, upgrade_in_place, a_volume_is_deleted],
    [first_start_with_tls, a_volume_is_deleted, back_up],
]


def main(work: Path) -> None:
    for number, story in enumerate(STORIES):
        node = Node(work / f"story-{number}", work / "image")
        cluster = Cluster(node, work)
        for scene in story:
            begun = time.monotonic()
            try:
                scene(cluster)
                cluster.check()
            except BaseException:
                logs = sorted(node.dir.glob("pods/*/log"), key=lambda log: log.stat().st_mtime)
                for log in logs[-5:]:
                    print(f"--- {log.parent.name}", *log.read_text().splitlines()[-20:], sep="\n")
                raise
            name = scene.__name__.replace("_", " ")
            print(f"ok: {name} ({time.monotonic() - begun:.1f} s)", flush=True)
        node.close()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
