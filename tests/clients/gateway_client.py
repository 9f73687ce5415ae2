"""Tests etcd3gw, OpenStack's client of the JSON gateway, with the calls of a typical application.

Takes host:port of each member. Prints one line per step. Exits with code 0 only if
every step succeeded. The client detects the path of the gateway from /version.
"""

import sys

import etcd3gw
from client import step

PREFIX = "gateway/"


def keys_and_values(client):
    step("the gateway is found", client.api_path == "/v3/")
    client.put(PREFIX + "a", "1")
    value, meta = client.get(PREFIX + "a", metadata=True)[0]
    step("put and get", value == b"1" and meta["version"] == "1")
    step("create what is there", client.create(PREFIX + "a", "2") is False)
    step("create what is not", client.create(PREFIX + "b", "2") is True)
    step("replace", client.replace(PREFIX + "a", "1", "3") is True)
    step("a failed replace", client.replace(PREFIX + "a", "1", "4") is False)
    found = [value for value, _ in client.get_prefix(PREFIX, sort_order="descend")]
    step("a sorted prefix", found == [b"2", b"3"])
    step("delete", client.delete(PREFIX + "b") is True and client.get(PREFIX + "b") == [])


def leases_and_locks(client, other):
    lease = client.lease(ttl=60)
    client.put(PREFIX + "leased", "x", lease=lease)
    step("time to live", 0 < lease.ttl() <= 60 and lease.refresh() == 60)
    step("its keys", lease.keys() == [(PREFIX + "leased").encode()])
    step("revoke", lease.revoke() is True and client.get(PREFIX + "leased") == [])
    with client.lock(id="gateway", ttl=60) as lock:
        rival = other.lock(id="gateway", ttl=60)
        step("a lock", lock.is_acquired() and rival.acquire() is False)
    step("a lock let go", rival.acquire() is True and rival.release() is True)


def watches(client, other):
    events, cancel = client.watch_prefix(PREFIX + "watch/")
    for n in range(10):
        other.put(f"{PREFIX}watch/{n}", str(n))
    other.delete(PREFIX + "watch/0")
    seen = [next(events) for _ in range(11)]
    cancel()
    step("a watch in order", [e["kv"]["value"] for e in seen[:10]] == [b"%d" % n for n in range(10)])
    step("a watched deletion", seen[10]["type"] == "DELETE")
    first = int(seen[0]["kv"]["mod_revision"])
    again = client.watch_once(PREFIX + "watch/0", timeout=30, start_revision=first)
    step("a watch from the past", again["kv"] == seen[0]["kv"])
    # The client parses each chunk of HTTP as JSON, so even a large response must be one chunk.
    large = b"v" * 1_400_000
    other.put(PREFIX + "large", large)
    written = int(other.get(PREFIX + "large", metadata=True)[0][1]["mod_revision"])
    event = client.watch_once(PREFIX + "large", timeout=30, start_revision=written)
    step("a large value in a watch", event["kv"]["value"] == large)


def main(endpoints):
    clients = [
        etcd3gw.client(host=host, port=int(port), timeout=10)
        for host, port in (endpoint.rsplit(":", 1) for endpoint in endpoints)
    ]
    first, last = clients[0], clients[-1]
    keys_and_values(first)
    leases_and_locks(first, last)
    watches(first, last)
    step("members", len(first.members()) == len(endpoints))
    print("all passed")


if __name__ == "__main__":
    main(sys.argv[1:])
