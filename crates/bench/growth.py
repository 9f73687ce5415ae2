#!/usr/bin/env python3
"""Shows how the cost of large operations grows with the data. Usage: growth.py PROGRAM

Runs each operation at two sizes. It uses only the API and /proc, so PROGRAM may be any version of
metastore. The second size is four times the first: a cost that stays equal does not depend on it.
"""

import base64
import contextlib
import http.client
import json
import os
import socket
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

MIB = 1 << 20


def encode(data):
    return base64.b64encode(data).decode()


def key(number):
    return encode(b"k/%062d" % number)


ALL = {"key": encode(b"k/"), "range_end": encode(b"k0")}


def wait_until(condition, seconds=60):
    """Returns whether the condition came to hold in time."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError):
            if condition():
                return True
        time.sleep(0.05)
    return False


class Member:
    def __init__(self, port, directory, options):
        self.port, self.directory = port, directory
        self.command = [sys.argv[1], f"--port={port}", f"--data-dir={directory}", *options]
        self.start()

    def start(self):
        self.process = subprocess.Popen(self.command, stderr=subprocess.DEVNULL)

    def stop(self):
        self.process.terminate()
        self.process.wait()

    def wait_until_ready(self):
        assert wait_until(lambda: self.request("GET", "/-/readyz").status == 200), "no start"

    def empty_caches(self):
        self.stop()
        self.start()
        self.wait_until_ready()

    def request(self, method, path, body=None):
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=300)
        connection.request(method, path, body)
        return connection.getresponse()

    def call(self, path, **fields):
        response = self.request("POST", "/v3/" + path, json.dumps(fields))
        assert response.status == 200, response.read()
        return json.load(response)

    def fill(self, keys, value_bytes, at_once=100):
        for first in range(0, keys, at_once):
            numbers = range(first, first + at_once)
            puts = [{"key": key(n), "value": encode(os.urandom(value_bytes))} for n in numbers]
            self.call("kv/txn", success=[{"request_put": put} for put in puts])

    def compact(self):
        revision = self.call("kv/put", key=encode(b"other"))["header"]["revision"]
        self.call("kv/compaction", revision=revision, physical=True)
        self.call("maintenance/defragment")

    def proc(self, name):
        return Path(f"/proc/{self.process.pid}/{name}")

    def counter(self, name, field):
        return int(self.proc(name).read_text().split(field + ":")[1].split()[0])

    def read_mib(self):
        return self.counter("io", "rchar") / MIB

    def peak_mib(self):
        return self.counter("status", "VmHWM") / 1024

    def processor_ms(self):
        ticks = sum(map(int, self.proc("stat").read_text().rpartition(")")[2].split()[11:13]))
        return 1000 * ticks / os.sysconf("SC_CLK_TCK")

    def table_mib(self):
        files = [f.stat() for f in Path(self.directory).rglob("*") if f.suffix in (".sst", ".blob")
                 and f.parent.name != "raft"]
        return sum({file.st_ino: file.st_size for file in files}.values()) / MIB

    def term(self):
        return int(self.call("maintenance/status")["raftTerm"])


@contextlib.contextmanager
def cluster(size=1, *options):
    """Runs a cluster, and yields its first member."""
    with contextlib.ExitStack() as stack:
        listeners = [stack.enter_context(socket.create_server(("127.0.0.1", 0)))
                     for _ in range(2 * size)]
        ports = [listener.getsockname()[1] for listener in listeners]
    peers = ",".join(f"http://127.0.0.1:{port}" for port in ports[size:])
    options = [f"--cluster={peers}", "--request-timeout=120s", *options]
    with contextlib.ExitStack() as stack:
        members = []
        for number, port in enumerate(ports[:size], 1):
            directory = stack.enter_context(tempfile.TemporaryDirectory())
            members.append(Member(port, directory, [f"--id={number}", *options]))
            stack.callback(members[-1].stop)
        members[0].wait_until_ready()
        yield members[0]


def increase(measure, action):
    before = measure()
    action()
    return measure() - before


def read_pages(member):
    page = member.call("kv/range", **ALL, limit=500)
    revision = page["header"]["revision"]
    while page.get("more"):
        after = encode(base64.b64decode(page["kvs"][-1]["key"]) + b"\0")
        page = member.call("kv/range", **{**ALL, "key": after}, limit=500, revision=revision)


def watch_from_start(member, watched):
    create = {"create_request": {"key": watched, "start_revision": 1}}
    assert any(b"events" in line for line in member.request("POST", "/v3/watch", json.dumps(create)))


def reads_during_deletion(member):
    """Deletes all keys. Returns the sorted latencies of one client's reads meanwhile, in ms."""
    with ThreadPoolExecutor() as threads:
        deletion, waits = threads.submit(member.call, "kv/deleterange", **ALL), []
        while not (waits and deletion.done()):
            waits.append(1000 * increase(time.monotonic, lambda: member.call("kv/range", key=key(0))))
        deletion.result()
    return sorted(waits)


def many_keys(scale):
    keys = 250_000 * scale
    with cluster() as member:
        member.fill(keys, 8, at_once=25)
        member.empty_caches()
        yield "watch of one key from the start, MiB read", increase(
            member.read_mib, lambda: watch_from_start(member, key(keys - 1)))
        yield "all pages, processor µs for each key", 1000 / keys * increase(
            member.processor_ms, lambda: read_pages(member))
        before = member.peak_mib()
        yield "deletion, slowest linearizable read in ms", max(reads_during_deletion(member))
        yield "deletion, MiB of memory", member.peak_mib() - before
    with cluster(3) as member:
        member.fill(keys, 8)
        waits = reads_during_deletion(member)
        yield "deletion on three members, linearizable reads answered", len(waits)
        yield "deletion on three members, their p99 in ms", waits[len(waits) * 99 // 100]
        yield "deletion on three members, the slowest in ms", waits[-1]
    with cluster(3, "--heartbeat-interval=30ms", "--election-timeout=300ms") as member:
        member.fill(keys, 8)
        yield "deletion, changes of the leader", increase(
            member.term, lambda: member.request("DELETE", "/k/?prefix"))


def large_values(scale):
    with cluster(1, "--snapshot-count=90") as member:
        member.fill(1000, scale * (16 << 10), at_once=10)
        member.empty_caches()
        yield "keys-only list, MiB read", increase(
            member.read_mib, lambda: member.call("kv/range", **ALL, keys_only=True))
        member.compact()
        member.empty_caches()
        yield "count after a compaction, MiB read", increase(
            member.read_mib, lambda: member.call("kv/range", **ALL, count_only=True))
        for turn in "first", "second":
            yield f"{turn} keys-only list after that and a restart, MiB read", increase(
                member.read_mib, lambda: member.call("kv/range", **ALL, keys_only=True))
    with cluster(1, "--snapshot-count=90") as member:
        member.fill(1000, scale * (16 << 10), at_once=10)
        member.call("kv/deleterange", **ALL)
        member.compact()
        wait_until(lambda: member.table_mib() < 1, seconds=20)
        yield "all deleted and compacted, MiB of tables", member.table_mib()


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    print("| cost | small | four times as large |\n|---|--:|--:|")
    for scenario in many_keys, large_values:
        small, large = dict(scenario(1)), dict(scenario(4))
        for name in small:
            print(f"| {name} | {small[name]:.1f} | {large[name]:.1f} |", flush=True)
