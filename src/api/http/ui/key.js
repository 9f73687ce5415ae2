// Right half of the Keys view: one key with its history, the editor, and leases.
//
// Every write is conditional on the version that the user has seen.

/** Size in bytes beyond which typing in a text area lags. Larger values are replaced from a file. */
const MAX_EDITED = 256 << 10;
const HISTORY_PAGE = 10;

const nextDetailSignal = superseding();

/** Whether the editor holds changes that are not saved. */
let hasDraft = false;

const mayDropDraft = () => !hasDraft || confirm("Discard your changes?");

function showDetail(title, actions, ...content) {
  hasDraft = false;
  const heading = set(el("h2.grow", title), { tabIndex: -1 });
  fill($("detail"), el("div.bar", heading, actions), ...content);
  if (document.activeElement !== $("search")) heading.focus();
}

/** Returns a key as it is, or as it was at a revision. Returns null if it does not exist. */
async function readKey(key, { revision, ...options } = {}) {
  // Either option keeps a missing key such as "health" from being answered with etcd's page.
  const query = revision ? `revision=${revision}` : "consistency=linearizable";
  const response = await request(`${keyPath(key)}?${query}`, { ...options, accept: [404] });
  const bytes = new Uint8Array(await response.arrayBuffer());
  if (!response.ok) return null;
  const header = (name) => response.headers.get(`x-metastore-${name}`);
  return {
    bytes,
    revision: Number(header("mod-revision")),
    created: header("create-revision"),
    version: header("version"),
    lease: header("lease"),
    stamp: showStamp({
      time: header("time"),
      user: decodeURIComponent(header("user") ?? ""),
      cause: header("cause"),
    }),
  };
}

/** Shows a key. The history of a deleted key begins at `lastSeen`, a revision at which it existed. */
async function openKey(key, lastSeen) {
  const signal = nextDetailSignal();
  showCurl(keyPath(key));
  showDetail(showKey(key), []);
  const current = await readKey(key, { signal });
  const actions = mayWrite(key)
    ? [
        button(current ? "Edit" : "Create", () => openEditor(key, current)),
        current && button("Delete", () => reviewWrite(key, current, null), { className: "danger" }),
      ]
    : el("span.badge", "read only");
  const content = current
    ? [keyFacts(current), valueView(current.bytes)]
    : el("p.notice.warn", "This key does not exist.");
  const list = el("ul.rows");
  showDetail(showKey(key), actions, content, el("h3", "History"), list);
  await loadHistory(list, { key, current, signal }, current ? current.revision - 1 : lastSeen);
}

function keyFacts({ bytes, revision, created, version, lease, stamp }) {
  return facts({
    Size: showSize(bytes.length),
    Revision: revision,
    ...(stamp && { Changed: stamp }),
    "First revision": created,
    Version: version,
    Lease: lease ? link(`#leases/${lease}`, lease) : "none",
  });
}

/** Appends versions from `revision` backwards. Each is read at the revision before its successor. */
async function loadHistory(list, subject, revision) {
  const { key, signal } = subject;
  try {
    for (let left = HISTORY_PAGE; left > 0; left--) {
      const old = revision && (await readKey(key, { revision, signal, method: "HEAD" }));
      if (!old) return list.append(historyEnd(subject, revision));
      list.append(historyRow(subject, old));
      revision = old.revision - 1;
    }
  } catch (error) {
    if (error.status === 400) throw new Error(`There is no revision ${revision} yet.`);
    if (error.status !== 410) throw error;
    return list.append(el("li.muted", "Earlier history was compacted."));
  }
  const more = el(
    "li",
    button("Show older versions", () => continueHistory(more, subject, revision)),
  );
  list.append(more);
}

/** Replaces the last row of the history with the versions from `revision` backwards. */
async function continueHistory(row, subject, revision) {
  await loadHistory(row.parentNode, subject, revision);
  row.nextSibling.querySelector("button")?.focus();
  row.remove();
}

/** Returns the row for a gap in the history. Reads cannot see across a deletion, so it asks. */
function historyEnd(subject, revision) {
  const number = set(el("input"), { type: "number", min: 1, required: true });
  const form = el(
    "form.bar.fields",
    el("label.grow", "A revision before it was deleted", number),
    el("button", "Look up"),
  );
  const text = `${revision ? `No such key at revision ${revision}. ` : ""}Look further back`;
  const row = el("li", el("details", el("summary.muted", text), form));
  form.onsubmit = guarded(() => continueHistory(row, subject, number.valueAsNumber));
  return row;
}

function historyRow({ key, current }, { revision, version, lease, stamp }) {
  const read = async () => (await readKey(key, { revision })).bytes;
  const putBack = async () => {
    const old = { lease, isAlive: lease && (await isLeaseAlive(lease)) };
    reviewWrite(key, current, await read(), { old });
  };
  const details = `version ${version}${stamp && `, ${stamp}`}`;
  return el(
    "li.bar",
    el("span.grow", `Revision ${revision} `, el("span.muted", details)),
    button("View", async () =>
      openDialog(`${showKey(key)} at revision ${revision}`, valueView(await read())),
    ),
    mayWrite(key) && button("Put this version back", putBack),
  );
}

async function isLeaseAlive(id) {
  return (await request(`/-/leases/${id}`, { accept: [404] })).ok;
}

/**
 * Returns the lease that an old version gets, a warning, and the name of the button that accepts
 * it. Returns null if neither version has a lease. The rule is that of `metastore revert`.
 */
function leaseQuestion(current, old) {
  const lease = current?.lease ?? (old.isAlive ? old.lease : null);
  if (lease) {
    const owner = current?.lease ? "This key has" : "This version had";
    const warning = `${owner} lease ${lease}, so it may be a lock or the registration of a running program. If you put the version back, the key ends with that lease.`;
    return { lease, warning, action: "Put back with the lease" };
  }
  if (!old.lease) return null;
  const warning = `This version had lease ${old.lease}, which has ended. Without it the key never expires: if it is a lock, it is held for ever.`;
  return { lease: null, warning, action: "Put back without a lease" };
}

/** Returns a text area and a function for its bytes, or null if a text area would alter the value. */
function textEditor(bytes) {
  const text = bytes.length <= MAX_EDITED ? decode(bytes) : null;
  if (text === null) return null;
  const area = set(el("textarea"), {
    value: text,
    rows: 14,
    spellcheck: false,
    ariaLabel: "Value",
  });
  area.oninput = () => (hasDraft = true);
  // Text areas turn every line end into LF.
  const typed = () => (text.includes("\r\n") ? area.value.replaceAll("\n", "\r\n") : area.value);
  return typed() === text ? { area, bytes: () => encoder.encode(typed()) } : null;
}

/** Opens the editor. `key` is null for a new key, `current` for a key that does not exist. */
function openEditor(key, current) {
  nextDetailSignal();
  const name = set(el("input"), {
    required: key === null,
    spellcheck: false,
    autocapitalize: "off",
  });
  const ttl = set(el("input"), {
    type: "number",
    min: 1,
    placeholder: current?.lease ? "Keep the lease" : "Forever",
  });
  const file = set(el("input"), { type: "file" });
  const editor = textEditor(current?.bytes ?? new Uint8Array());
  file.onchange = () => editor && set(editor.area, { disabled: file.files.length > 0 });
  const review = async () => {
    if (!name.reportValidity() || !ttl.reportValidity()) return;
    const [chosen] = file.files;
    if (chosen?.size > 16 << 20) throw new Error("The file is larger than any value may be.");
    const bytes = chosen
      ? new Uint8Array(await chosen.arrayBuffer())
      : (editor?.bytes() ?? current.bytes);
    reviewWrite(key ?? toKey(name.value.trim()), current, bytes, { ttl: ttl.valueAsNumber });
  };
  const note = `This value is binary, has mixed line ends, or is larger than ${showSize(MAX_EDITED)}. Download it, and choose the changed file here.`;
  showDetail(
    key === null ? "New key" : showKey(key),
    [],
    key === null && el("label", "Key", name),
    editor?.area ?? el("p.notice.warn", note),
    el("div.grid", el("label", "Replace with a file", file), el("label", "Seconds to live", ttl)),
    el(
      "div.bar",
      button("Review changes", review, { className: "primary" }),
      button("Cancel", route),
    ),
  );
  $("detail").querySelector("input, textarea").focus();
}

/**
 * Shows the difference that a write makes, and writes once the user agrees. `bytes` is null for a
 * deletion. If the key is no longer `current`, shows both versions and asks again. `old`
 * describes the lease of a version that is put back.
 */
function reviewWrite(key, current, bytes, { ttl, old, lostRace } = {}) {
  const method = bytes ? "PUT" : "DELETE";
  const [header, tag] = current ? ["If-Match", `"${current.revision}"`] : ["If-None-Match", "*"];
  const question = old && leaseQuestion(current, old);
  const lease = question ? question.lease : current?.lease;
  let path = keyPath(key);
  if (ttl) path += `?ttl=${ttl}`;
  // A plain PUT would detach the key from its lease.
  else if (bytes && lease) path += `?lease=${lease}`;
  const write = async ({ target }) => {
    const response = await request(path, {
      method,
      headers: { [header]: tag },
      body: bytes,
      accept: [412],
    });
    if (!response.ok) {
      const theirs = await readKey(key);
      if (theirs || bytes) return reviewWrite(key, theirs, bytes, { ttl, old, lostRace: true });
    }
    announce(`${bytes ? "Saved" : "Deleted"} ${showKey(key)}`);
    // A user who has closed the dialog may be typing something else by now.
    if (!target.isConnected) return refresh();
    $("dialog").close();
    hasDraft = false;
    history.replaceState(null, "", keyHash(key) + (bytes ? "" : `@${current.revision}`));
    guarded(refresh)();
  };
  const [before, after] = [current?.bytes, bytes].map((value) => value ?? new Uint8Array());
  const breaksJson = bytes && isJson(decode(before)) && !isJson(decode(after));
  const body = bytes ? ["--data-binary", "@value.bin"] : [];
  const verb = bytes ? "Save" : "Delete";
  // A write whose answer was lost conflicts with itself when it is sent again.
  const conflict =
    current && bytes && areEqual(before, after)
      ? `${showKey(key)} already has your value`
      : `Somebody else changed ${showKey(key)}`;
  openDialog(
    lostRace ? conflict : `${verb} ${showKey(key)}?`,
    [
      lostRace && bothVersions(current, bytes),
      question && el("p.notice.warn", question.warning),
      breaksJson && el("p.notice.warn", "The present value is JSON, and the new one is not."),
      diffView(before, after),
      el("p.muted", el("code", curl(path, "-X", method, "-H", `${header}: ${tag}`, ...body))),
    ],
    question
      ? button(question.action, write, { className: "danger" })
      : button(lostRace ? `${verb} anyway` : verb, write, { className: "primary" }),
  );
}

function bothVersions(theirs, bytes) {
  const side = (title, value) =>
    set(el("section", el("h3", title), value ? valueView(value) : el("p.muted", "Deleted")), {
      ariaLabel: title,
    });
  return el(
    "div.stack",
    el("p.notice.warn", "This attempt wrote nothing."),
    el("div.grid", side("Their version", theirs?.bytes), side("Your version", bytes)),
    el("h3", "From theirs to yours"),
  );
}

async function openLeases() {
  showCurl("/-/leases");
  showDetail("Leases", []);
  const { leases } = await requestJson("/-/leases", { signal: nextDetailSignal() });
  const row = ({ id, ttl }) =>
    el("li.bar", link(`#leases/${id}`, id), el("span.muted", `granted for ${showDuration(ttl)}`));
  showDetail("Leases", [], el("p.muted", count(leases.length, "lease")), pagedList(leases, row));
}

async function openLease(id) {
  const path = `/-/leases/${id}`;
  showCurl(path);
  showDetail(`Lease ${id}`, []);
  const lease = await requestJson(path, { signal: nextDetailSignal() });
  const keys = lease.keys.map((line) => keyField(line));
  const renew = async () => {
    await request(`${path}/keepalive`, { method: "POST" });
    await openLease(id);
  };
  const revoke = async () => {
    await request(path, { method: "DELETE" });
    $("dialog").close();
    history.replaceState(null, "", "#leases");
    guarded(refresh)();
  };
  const ask = () =>
    openDialog(
      `Revoke lease ${id}?`,
      el("p", `This deletes ${count(keys.length, "key")}.`),
      button("Revoke", revoke, { className: "primary" }),
    );
  showDetail(
    `Lease ${id}`,
    keys.every(mayWrite) && [
      button("Renew", renew),
      button("Revoke", ask, { className: "danger" }),
    ],
    facts({
      Granted: showDuration(lease.ttl),
      Remaining: showDuration(lease.remaining),
      Keys: keys.length,
    }),
    pagedList(keys, (key) => el("li", link(keyHash(key), showKey(key)))),
  );
}
