#!/usr/bin/env python3
"""Prints the names and types of the fields of Kubernetes' stable objects, by their numbers.

usage: kubernetes-fields.py VERSION > crates/client/src/kubernetes/fields.txt

VERSION is one of the Go module k8s.io/api, such as v0.37.2. Needs Go.
"""

import json
import re
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

META = "k8s.io.apimachinery.pkg.apis.meta.v1"

# Types that have their own form in JSON, with the names that the decoder knows them by.
LEAVES = {
    "string": "string",
    "bytes": "bytes",
    "bool": "bool",
    "int32": "int",
    "int64": "int",
    f"{META}.Time": "time",
    f"{META}.MicroTime": "microtime",
    f"{META}.FieldsV1": "json",
    "k8s.io.apimachinery.pkg.runtime.RawExtension": "json",
    "k8s.io.apimachinery.pkg.api.resource.Quantity": "quantity",
    "k8s.io.apimachinery.pkg.util.intstr.IntOrString": "intorstring",
}

PROTO_FIELD = re.compile(r"^  (optional |repeated |map<string, )([\w.]+)>? \w+ = (\d+)", re.MULTILINE)
GO_FIELD = re.compile(r'^\t(?:\w+ +)?(\S+) +`.*json:"([^"]*)".*`', re.MULTILINE)


@dataclass
class Field:
    """Field of a message. Its name is empty if JSON shows its content in place of the message's."""

    number: int
    name: str
    shape: str
    kind: str
    omits_zero: bool


def download(module: str) -> Path:
    """Returns the directory of a Go module."""
    output = subprocess.check_output(["go", "mod", "download", "-json", module], cwd="/")
    return Path(json.loads(output)["Dir"])


def json_tags(source: str, message: str) -> dict[int, tuple[str, bool]]:
    """Returns the JSON name of each field of a Go struct, and whether its zero is left out."""
    struct = re.search(rf"^type {message} struct {{\n(.*?)^}}", source, re.MULTILINE | re.DOTALL)
    tags = {}
    for field in GO_FIELD.finditer(struct[1] if struct else ""):
        if number := re.search(r'protobuf:"\w+,(\d+)', field[0]):
            name, *options = field[2].split(",")
            tags[int(number[1])] = (name, "omitempty" in options and field[1][0] != "*")
    return tags


def read_package(directory: Path, package: str) -> dict[str, list[Field]]:
    """Returns the messages of a package, by their full names."""
    source = "".join(path.read_text() for path in sorted(directory.glob("*.go")))
    proto = (directory / "generated.proto").read_text()
    messages = {}
    for name, body in re.findall(r"^message (\w+) {\n(.*?)^}", proto, re.MULTILINE | re.DOTALL):
        tags = json_tags(source, name)
        fields = []
        for label, kind, number in PROTO_FIELD.findall(body):
            if kind not in LEAVES:
                kind = kind.lstrip(".") if "." in kind else f"{package}.{kind}"
            shape = {"optional ": "", "repeated ": "[]"}.get(label, "{}")
            json_name, omits_zero = tags.get(int(number), ("", False))
            fields.append(Field(int(number), json_name, shape, kind, omits_zero and not shape))
        messages[f"{package}.{name}"] = fields
    return messages


def main(version: str) -> None:
    """Prints one line for each message that a stable object with metadata can contain."""
    meta = download(f"k8s.io/apimachinery@{version}") / "pkg/apis/meta/v1"
    messages = read_package(meta, META)
    api_versions = {META: "meta/v1"}
    for proto in sorted(download(f"k8s.io/api@{version}").glob("*/v*/generated.proto")):
        directory = proto.parent
        package = f"k8s.io.api.{directory.parent.name}.{directory.name}"
        group = re.findall(r'GroupName = "(.*)"', (directory / "register.go").read_text())[0]
        api_versions[package] = f"{group}/{directory.name}".lstrip("/")
        messages |= read_package(directory, package)

    def shown(kind: str, user: str = "") -> str:
        package, _, name = kind.rpartition(".")
        if kind in LEAVES:
            return LEAVES[kind]
        return name if package == user.rpartition(".")[0] else f"{api_versions[package]}.{name}"

    pending = [
        name
        for name, fields in messages.items()
        if re.search(r"\.v\d\.", name) and any(field.kind == f"{META}.ObjectMeta" for field in fields)
    ]
    lines = {}
    while pending:
        name = pending.pop()
        if name in LEAVES or name in lines:
            continue
        words = [
            f"{it.number}:{it.name}:{it.shape}{shown(it.kind, name)}{'?' * it.omits_zero}"
            for it in messages[name]
        ]
        lines[name] = " ".join([shown(name), *words])
        pending += [field.kind for field in messages[name]]
    print(f"# Written by scripts/kubernetes-fields.py from k8s.io/api {version},")
    print("# which is copyright The Kubernetes Authors, under the Apache License 2.0.")
    print("\n".join(sorted(lines.values())))


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    main(sys.argv[1])
