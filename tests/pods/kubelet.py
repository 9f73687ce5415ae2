"""Runs the pods of a manifest as processes, as far as a StatefulSet and a Job need it.

Each pod has a network namespace with a new address, the root of the container image, and the
variables, user and volumes of its specification. This process stays outside, on their bridge.
"""

import json
import os
import re
import shutil
import subprocess
import time
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

import yaml

Object = dict[str, Any]

DEADLINE_SECONDS = 90
POLL_SECONDS = 0.05
NETWORK = "10.78.0"
DOCKERFILE = Path("deploy/image/Dockerfile")
NO_PROXY = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def run(*command: str | Path) -> None:
    subprocess.run(command, check=True)


def read_manifest(path: Path) -> dict[tuple[str, str], Object]:
    """Returns the objects of a manifest by kind and name."""
    objects = yaml.safe_load_all(path.read_text())
    return {(it["kind"], it["metadata"]["name"]): it for it in objects if it}


def image_setting(instruction: str) -> str:
    lines = DOCKERFILE.read_text().splitlines()
    return next(line.split(" ", 1)[1] for line in lines if line.startswith(instruction))


class Pod:
    """Pod with one container, which must never end by itself."""

    def __init__(self, node: Node, name: str, spec: Object) -> None:
        self.node = node
        self.name = name
        self.spec = spec
        self.container = spec["containers"][0]
        self.dir = node.dir / "pods" / f"{name}-{node.next_host}"
        self.dir.mkdir(parents=True)
        self.log = self.dir / "log"
        self.address = f"{NETWORK}.{node.next_host}"
        # This process holds the namespace, as the container `pause` does.
        script = "echo; exec sleep infinity"
        self.pause = subprocess.Popen(
            ["unshare", "--net", "sh", "-c", script], stdout=subprocess.PIPE
        )
        assert self.pause.stdout and self.pause.stdout.readline()
        self.link = f"pod{node.next_host}"
        node.next_host += 1
        peer = ["peer", "name", "eth0", "netns", str(self.pause.pid)]
        run("ip", "link", "add", self.link, "type", "veth", *peer)
        run("ip", "link", "set", self.link, "master", "bridge0", "up")
        setup = f"ip address add {self.address}/24 dev eth0; ip link set eth0 up; ip link set lo up"
        run(*self.enter(), "sh", "-ec", setup)
        self.process: subprocess.Popen[bytes] | None = None

    def enter(self) -> list[str]:
        return ["nsenter", f"--net=/proc/{self.pause.pid}/ns/net"]

    def variables(self) -> dict[str, str]:
        found = dict(pair.split("=", 1) for pair in image_setting("ENV").split())
        for source in self.container.get("envFrom", []):
            if "configMapRef" in source:
                found |= self.node.objects["ConfigMap", source["configMapRef"]["name"]]["data"]
            else:
                assert source["secretRef"]["optional"]
        fields = {
            "metadata.name": self.name,
            "metadata.labels['apps.kubernetes.io/pod-index']": self.name.rsplit("-", 1)[1],
        }
        for entry in self.container.get("env", []):
            if "valueFrom" in entry:
                found[entry["name"]] = fields[entry["valueFrom"]["fieldRef"]["fieldPath"]]
            else:
                found[entry["name"]] = re.sub(r"\$\((\w+)\)", lambda it: found[it[1]], entry["value"])
        return found

    def volume(self, name: str) -> Path:
        listed = next((it for it in self.spec.get("volumes", []) if it["name"] == name), None)
        if listed and "secret" in listed:
            return self.node.dir / "secrets" / str(listed["secret"]["secretName"])
        if listed and "emptyDir" in listed:
            path = self.dir / name
        elif listed:
            path = self.node.claim(listed["persistentVolumeClaim"]["claimName"])
        else:
            path = self.node.claim(f"{name}-{self.name}")
        # As with fsGroup: the volume belongs to root, and the group may write.
        path.mkdir(parents=True, exist_ok=True)
        os.chown(path, 0, self.spec["securityContext"]["fsGroup"])
        path.chmod(0o2775)
        return path

    def command(self, arguments: list[str]) -> list[str]:
        """Returns the command that runs the image's entry point in this pod."""
        root = self.node.image
        mounts = [(Path("/proc"), "/proc", "rw"), (Path("/dev"), "/dev", "rw")]
        for mount in self.container["volumeMounts"]:
            mode = "ro" if mount.get("readOnly") else "rw"
            mounts.append((self.volume(mount["name"]), mount["mountPath"], mode))
        assert self.container["securityContext"]["readOnlyRootFilesystem"]
        script = [f"mount --bind -o ro {root} {root}"]
        for source, target, mode in mounts:
            (root / target[1:]).mkdir(parents=True, exist_ok=True)
            script.append(f"mount --bind -o {mode} {source} {root}{target}")
        script.append('exec "$@"')
        user = self.spec["securityContext"]
        variables = [f"{name}={value}" for name, value in self.variables().items()]
        return [
            *self.enter(),
            *["unshare", "--mount", "sh", "-ec", "; ".join(script), "sh"],
            *["setpriv", "--no-new-privs", "env", "-i", *variables],
            *[shutil.which("chroot") or "chroot", "--groups="],
            *[f"--userspec={user['runAsUser']}:{user['runAsGroup']}", str(root)],
            *json.loads(image_setting("ENTRYPOINT")),
            *arguments,
        ]

    def start(self) -> None:
        with self.log.open("ab") as log:
            command = self.command(self.container.get("args", []))
            self.process = subprocess.Popen(command, stdout=log, stderr=log)

    def execute(self, line: str) -> subprocess.CompletedProcess[str]:
        """Runs a command of the program in this pod, as `kubectl exec` does."""
        command = self.command(line.split())
        return subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False
        )

    def passes(self, probe: str) -> bool:
        request = self.container[probe]["httpGet"]
        ports = {port["name"]: port["containerPort"] for port in self.container["ports"]}
        url = f"http://{self.address}:{ports[request['port']]}{request['path']}"
        try:
            with NO_PROXY.open(url, timeout=self.container[probe]["timeoutSeconds"]):
                return True
        except OSError:
            return False

    def delete(self) -> None:
        if self.process:
            self.process.terminate()
            assert self.process.wait(timeout=30) == 0, f"{self.name} did not stop in order"
        # A namespace takes its links along only later, and the next node uses the same names.
        run("ip", "link", "delete", self.link)
        self.pause.kill()
        self.pause.communicate()


class Node:
    """Kubernetes with a StatefulSet named metastore."""

    def __init__(self, directory: Path, image: Path) -> None:
        self.dir = directory
        self.image = image
        self.objects: dict[tuple[str, str], Object] = {}
        self.pods: dict[int, Pod] = {}
        self.next_host = 2
        run("ip", "link", "add", "bridge0", "type", "bridge")
        run("ip", "address", "add", f"{NETWORK}.1/24", "dev", "bridge0")
        run("ip", "link", "set", "bridge0", "up")

    def claim(self, name: str) -> Path:
        return self.dir / "claims" / name

    def delete_claim(self, ordinal: int) -> None:
        assert ordinal not in self.pods, "the claim of a pod stays until the pod is deleted"
        shutil.rmtree(self.claim(f"data-metastore-{ordinal}"))

    def publish_names(self, service: Pod | None = None) -> None:
        """Writes the names of the pods, and lets the clients' service lead to one of them."""
        domain = self.objects["StatefulSet", "metastore"]["spec"]["serviceName"]
        lines = [f"{pod.address} {pod.name}.{domain}\n" for pod in self.pods.values()]
        lines += [f"{service.address} metastore\n"] if service else []
        (self.image / "etc/hosts.next").write_text("".join(lines))
        (self.image / "etc/hosts.next").replace(self.image / "etc/hosts")

    def apply(self, manifest: Path) -> None:
        """Applies a manifest. Pods of another template are replaced one by one."""
        objects = read_manifest(manifest)
        spec = objects["StatefulSet", "metastore"]["spec"]
        former = self.objects.get(("StatefulSet", "metastore"), {"spec": spec})["spec"]
        for field in ["selector", "serviceName", "podManagementPolicy", "volumeClaimTemplates"]:
            assert spec[field] == former[field], f"the API server refuses a change of {field}"
        self.objects |= objects
        if spec["template"] != former["template"]:
            self.restart_in_turn()
        self.scale(spec["replicas"])

    def create_pod(self, ordinal: int) -> None:
        spec = self.objects["StatefulSet", "metastore"]["spec"]["template"]["spec"]
        self.pods[ordinal] = Pod(self, f"metastore-{ordinal}", spec)
        self.publish_names()
        self.pods[ordinal].start()

    def delete_pod(self, ordinal: int) -> None:
        self.pods.pop(ordinal).delete()
        self.publish_names()

    def scale(self, replicas: int) -> None:
        first = self.objects["StatefulSet", "metastore"]["spec"]["ordinals"]["start"]
        wanted = set(range(first, first + replicas))
        for ordinal in sorted(self.pods.keys() - wanted, reverse=True):
            self.delete_pod(ordinal)
        for ordinal in sorted(wanted - self.pods.keys()):
            self.create_pod(ordinal)

    def restart_in_turn(self) -> None:
        for ordinal in sorted(self.pods, reverse=True):
            self.delete_pod(ordinal)
            self.create_pod(ordinal)
            self.await_ready()

    def run_job(self, spec: Object) -> bool:
        """Runs the pod of a job, and returns whether it has succeeded."""
        self.publish_names(next(iter(self.pods.values()), None))
        pod = Pod(self, "job-1", spec["template"]["spec"])
        pod.start()
        assert pod.process
        code = pod.process.wait(timeout=DEADLINE_SECONDS)
        pod.process = None
        pod.delete()
        return code == 0

    def until(self, what: str, condition: Callable[[], bool]) -> None:
        deadline = time.monotonic() + DEADLINE_SECONDS
        while not condition():
            for pod in self.pods.values():
                assert pod.process and pod.process.poll() is None, f"{pod.name} has ended"
            assert time.monotonic() < deadline, f"waited in vain until {what}"
            time.sleep(POLL_SECONDS)

    def await_ready(self) -> None:
        pods = self.pods.values()
        self.until("all are ready", lambda: all(pod.passes("readinessProbe") for pod in pods))

    def close(self) -> None:
        self.scale(0)
        run("ip", "link", "delete", "bridge0")
