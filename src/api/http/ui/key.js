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
  // Whoever types a prefix or opens folders goes on there.
  if (!document.activeElement.matches("#search, [aria-expanded]")) heading.focus();
}

/** Returns the name of a key or a folder, with a link to each folder around it that the user may list. */
function breadcrumbs(key) {
  const folders = foldersOf(key.slice(0, -1)).slice(0, MAX_REVEALED_DEPTH);
  const crumb = (folder, at) => {
    const name = showKey(folder.slice(folders[at - 1]?.length ?? 0));
    return mayList(folder) ? link(folderHash(folder), name) : name;
  };
  return el("span.crumbs", folders.map(crumb), showKey(key.slice(folders.at(-1)?.length ?? 0)));
}

/** Returns the decoded object of Kubernetes in a value that was read from `path`, if it holds one. */
async function readObject(path, bytes, options) {
  const head = toByteString(bytes.subarray(0, PREVIEW_LENGTH));
  if (!protobufKind(head) && !isKubernetesJson(decodeText(bytes) ?? "")) return undefined;
  const response = await request(`${path}&decode`, { ...options, accept: [400, 404, 412] });
  const yaml = await response.text();
  if (response.status === 400) return undefined;
  if (!response.ok) throw new Error("The key has changed while it was read. Refresh to see it.");
  const kind = /^kind: (.*)/m.exec(yaml)?.[1];
  const metadata = /^metadata:\n((?: .*\n|\n)*)/m.exec(yaml)?.[1] ?? "";
  const name = [/^ {2}namespace: "?([^"\n]*)/m, /^ {2}name: "?([^"\n]*)/m].flatMap(
    (it) => it.exec(metadata)?.[1] ?? [],
  );
  const reveal = async () =>
    (await request(`${path}&decode&show_secrets`, { headers: options.headers })).text();
  return { yaml, title: `${kind} ${name.join("/")}`, reveal: kind === "Secret" && reveal };
}

/** Returns a key as it is, or as it was at a revision. Returns null if it does not exist. */
async function readKey(key, { revision, ...options } = {}) {
  // Either option keeps a missing key such as "health" from being answered with etcd's page.
  const query = revision ? `revision=${revision}` : "consistency=linearizable";
  const response = await request(`${keyPath(key)}?${query}`, { ...options, accept: [404] });
  const bytes = new Uint8Array(await response.arrayBuffer());
  if (!response.ok) return null;
  const header = (name) => response.headers.get(`x-metastore-${name}`);
  // The revision of the last change may be compacted, so the newest value is asked for by its tag.
  const sameVersion = { "If-Match": response.headers.get("etag") };
  const object = await readObject(`${keyPath(key)}?${query}`, bytes, {
    ...options,
    headers: sameVersion,
  });
  return {
    bytes,
    object,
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
  showDetail(breadcrumbs(key), []);
  const current = await readKey(key, { signal });
  const actions = mayWrite(key)
    ? [
        button(current ? "Edit" : "Create", () => openEditor(key, current)),
        current && button("Delete", () => reviewWrite(key, current, null), { className: "danger" }),
      ]
    : el("span.badge", "read only");
  const content = current
    ? [keyFacts(current), valueView(key, current)]
    : el("p.notice.warn", "This key does not exist.");
  const list = el("ul.rows");
  showDetail(breadcrumbs(key), actions, content, el("h3", "History"), list);
  const subject = { key, current, signal };
  if (current?.version === "1") list.append(historyEnd(subject, current));
  else await loadHistory(list, subject, current ? current.revision - 1 : lastSeen);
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
      if (!old) {
        const text = revision ? `The key did not exist at revision ${revision}.` : "";
        return list.append(historyEnd(subject, null, text));
      }
      list.append(historyRow(subject, old, revision));
      if (old.version === "1") return list.append(historyEnd(subject, old));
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

/** Returns the last row of a history. Reads cannot see across a deletion, so it asks for a revision. */
function historyEnd(subject, first, note) {
  const number = set(el("input"), { type: "number", min: 1, required: true });
  const form = el(
    "form.bar.fields",
    el("label.grow", "A revision before it was deleted", number),
    el("button", "Look up"),
  );
  const created =
    first && `Created at revision ${first.revision}${first.stamp && `, ${first.stamp}`}`;
  const question = first ? "Did it exist before?" : "Look further back";
  const row = el("li", created || note, el("details", el("summary.muted", question), form));
  form.onsubmit = guarded(() => continueHistory(row, subject, number.valueAsNumber));
  return row;
}

/** Returns the row of a version. It is read where it was found, because its own revision may be compacted. */
function historyRow({ key, current }, { revision, version, lease, stamp }, foundAt) {
  const read = () => readKey(key, { revision: foundAt });
  const putBack = async () => {
    const old = { lease, isAlive: lease && (await isLeaseAlive(lease)) };
    reviewWrite(key, current, await read(), { old });
  };
  const details = `version ${version}${stamp && `, ${stamp}`}`;
  return el(
    "li.bar",
    el("span.grow", `Revision ${revision} `, el("span.muted", details)),
    button("View", async () =>
      openDialog(`${showKey(key)} at revision ${revision}`, valueView(key, await read())),
    ),
    current &&
      button("Compare", async () =>
        openDialog(
          `${showKey(key)} from revision ${revision} to now`,
          diffView(await read(), current),
        ),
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
  const text = bytes.length <= MAX_EDITED ? decodeText(bytes) : null;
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
    const written = key ?? toKey(name.value.trim());
    // A user may be allowed to write a key but not to read it. The write is conditional anyway.
    const existing = !current && (await readKey(written).catch(() => null));
    reviewWrite(
      written,
      current ?? (existing || null),
      { bytes },
      { ttl: ttl.valueAsNumber, isNew: !current },
    );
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

/** Returns the header with which a write succeeds only over this version, or over no key for null. */
const condition = (current) =>
  current ? ["If-Match", `"${current.revision}"`] : ["If-None-Match", "*"];

/** Returns the title of the dialog of a write that meets a value which the user has not seen. */
function conflictTitle(key, current, value, isNew) {
  // A write whose answer was lost conflicts with itself when it is sent again.
  if (current && value && areEqual(current.bytes, value.bytes))
    return `${showKey(key)} already has your value`;
  return isNew ? `${showKey(key)} exists already` : `Somebody else changed ${showKey(key)}`;
}

/**
 * Shows the difference that a write makes, and writes once the user agrees. `value` is null for a
 * deletion. If the key is no longer `current`, shows both versions and asks again. `old`
 * describes the lease of a version that is put back. `isNew` says that the user expects no key.
 */
function reviewWrite(key, current, value, { ttl, old, lostRace, isNew } = {}) {
  const bytes = value?.bytes;
  const method = bytes ? "PUT" : "DELETE";
  const [header, tag] = condition(current);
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
      if (theirs || bytes)
        return reviewWrite(key, theirs, value, { ttl, old, isNew, lostRace: true });
    }
    announce(`${bytes ? "Saved" : "Deleted"} ${showKey(key)}`);
    // A user who has closed the dialog may be typing something else by now.
    if (!target.isConnected) return refresh();
    $("dialog").close();
    hasDraft = false;
    history.replaceState(null, "", keyHash(key) + (bytes ? "" : `@${current.revision}`));
    guarded(refresh)();
  };
  const breaksJson = current && bytes && isJson(decode(current.bytes)) && !isJson(decode(bytes));
  const body = bytes ? ["--data-binary", "@value.bin"] : [];
  const verb = bytes ? "Save" : "Delete";
  const isConflict = lostRace || (isNew && current);
  openDialog(
    isConflict ? conflictTitle(key, current, value, isNew) : `${verb} ${showKey(key)}?`,
    [
      isConflict && bothVersions(key, current, value),
      question && el("p.notice.warn", question.warning),
      breaksJson && el("p.notice.warn", "The present value is JSON, and the new one is not."),
      diffView(current, value),
      el("p.muted", el("code", curl(path, "-X", method, "-H", `${header}: ${tag}`, ...body))),
    ],
    question
      ? button(question.action, write, { className: "danger" })
      : button(isConflict ? `${verb} anyway` : verb, write, { className: "primary" }),
  );
}

function bothVersions(key, theirs, yours) {
  const side = (title, value) =>
    set(el("section", el("h3", title), value ? valueView(key, value) : el("p.muted", "Deleted")), {
      ariaLabel: title,
    });
  return el(
    "div.stack",
    el("p.notice.warn", "Nothing was written yet."),
    el("div.grid", side("Their version", theirs), side("Your version", yours)),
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
