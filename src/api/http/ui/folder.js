// Right half of the Keys view for a folder: its count and size, and its export, revert and deletion.
//
// Each action shows a preview first, and writes only if the keys are still as the preview showed.

/** Number of keys up to which a folder is measured unasked, and can be compared for a revert. */
const MAX_LISTED = 100_000;
const MAX_REVERTED = 1000;
const MAX_EXPORT_BYTES = 256 << 20;
const PREVIEW_KEYS = 100;

/** Limits of one transaction of a revert. They are below a member's default limits. */
const BATCH = { keys: 100, bytes: 512 << 10 };

const folderHash = (prefix) => `#folder/${escapeKey(prefix)}`;

/** Runs operations if all comparisons hold. Without comparisons they only read. */
async function transact(compare, operations, signal) {
  const body = `{"compare":${JSON.stringify(compare)},"then":${JSON.stringify(operations)}}`;
  const isWrite = compare.length > 0;
  return (await request("/-/txn", { method: "POST", body, signal, isWrite })).json();
}

/** Returns the number of keys in a folder, the first few of them, and the revision of that answer. */
async function surveyFolder(prefix, signal) {
  const get = { key_base64: btoa(prefix), prefix: true, keys_only: true, limit: PREVIEW_KEYS };
  const { results, revision } = await transact([], [{ get }], signal);
  const { count: total, kvs } = results[0].get;
  return { total, revision, first: kvs.map((kv) => keyField(kv)) };
}

async function openFolder(prefix) {
  const signal = nextDetailSignal();
  const path = `${keyPath(prefix)}?list&sizes`;
  showCurl(path);
  showDetail(breadcrumbs(prefix), []);
  if (!mayList(prefix)) throw new Error(`You may not read all keys in ${showKey(prefix)}.`);
  const { total } = await surveyFolder(prefix, signal);
  const size = el("span", "…");
  const measure = async () => {
    let bytes = 0;
    fill(size, "…");
    await readLines(await request(path, { signal }), signal, (line) => {
      bytes += keyField(line).length + line.size;
    });
    fill(size, showSize(bytes));
  };
  showDetail(
    breadcrumbs(prefix),
    [
      total > 0 && button("Export", () => previewExport(prefix)),
      mayWriteAll(prefix) && button("Revert", () => askForMoment(prefix)),
      mayWriteAll(prefix) &&
        total > 0 &&
        button("Delete all", () => previewDeletion(prefix), { className: "danger" }),
    ],
    facts({ Keys: numbers.format(total), Size: size }),
  );
  if (total <= MAX_LISTED) await measure();
  else fill(size, button("Measure", measure));
}

function keyPreview({ total, first }) {
  const more =
    total > first.length && el("li.muted", `and ${count(total - first.length, "other")}`);
  return el(
    "ul.rows.preview",
    first.map((key) => el("li", showKey(key))),
    more,
  );
}

async function previewExport(prefix) {
  const survey = await surveyFolder(prefix);
  const path = `${keyPath(prefix)}?list&revision=${survey.revision}`;
  const save = async () => {
    const reader = (await request(path)).body.getReader();
    const chunks = [];
    for (let bytes = 0, chunk; !(chunk = await reader.read()).done;) {
      chunks.push(chunk.value);
      if ((bytes += chunk.value.length) <= MAX_EXPORT_BYTES) continue;
      await reader.cancel();
      throw new Error(`This is more than ${showSize(MAX_EXPORT_BYTES)}. Use the command above.`);
    }
    download(chunks, "export.jsonl");
    $("dialog").close();
  };
  openDialog(
    `Export ${count(survey.total, "key")}?`,
    [
      el("p", "The file has each key with its whole value, and metastore import reads it."),
      keyPreview(survey),
      el("p.muted", el("code", curl(path, "-o", "export.jsonl"))),
    ],
    button("Download", save, { className: "primary" }),
  );
}

async function previewDeletion(prefix, notice) {
  const survey = await surveyFolder(prefix);
  const range = { key_base64: btoa(prefix), prefix: true };
  const remove = async () => {
    const compare = [{ ...range, mod_revision: survey.revision + 1, is: "<" }];
    const { succeeded, revision, results } = await transact(compare, [{ delete: range }]);
    if (!succeeded)
      return previewDeletion(prefix, "Somebody has changed the folder, so nothing was deleted.");
    const undo = `Until the next compaction, a revert to revision ${revision - 1} brings back those without a lease.`;
    finishFolderAction(`Deleted ${count(results[0].delete.deleted, "key")}`, undo);
  };
  openDialog(
    `Delete ${count(survey.total, "key")} in ${showKey(prefix)}?`,
    [notice && el("p.notice.warn", notice), keyPreview(survey)],
    button("Delete", remove, { className: "danger" }),
  );
}

function finishFolderAction(title, text) {
  openDialog(title, el("p", text));
  announce(title);
  guarded(() => Promise.all([showTree(), !hasDraft && showSubject()]))();
}

function askForMoment(prefix) {
  const moment = set(el("input"), { required: true, placeholder: "10m, 2026-01-31 14:05 or 41" });
  const form = el(
    "form.bar.fields",
    el("label.grow", "Time or revision", moment),
    el("button.primary", "Preview"),
  );
  const progress = set(el("p.muted"), { role: "status" });
  const nextSignal = superseding();
  form.onsubmit = guarded(async () => {
    fill(progress, "Comparing the keys…");
    const planning = planRevert(prefix, momentOption(moment.value.trim()), nextSignal());
    previewRevert(prefix, await planning.finally(() => fill(progress)));
  });
  // A preview must not open over whatever the user has turned to.
  $("dialog").addEventListener("close", nextSignal, { once: true });
  openDialog(`Revert ${showKey(prefix)}`, [form, progress]);
  moment.focus();
}

/** Returns the query option for a typed revision or time. A date without a zone gets the browser's. */
function momentOption(typed) {
  if (/^\d+$/.test(typed)) return `revision=${typed}`;
  const lacksZone = /^\d{4}-\d\d-\d\d([ T][\d:.]+)?$/i.test(typed);
  const zone = lacksZone ? ` ${Intl.DateTimeFormat().resolvedOptions().timeZone}` : "";
  return `at=${encodeURIComponent(typed + zone)}`;
}

/** Returns the revision and the lease of each key in a folder, and the revision of that list. */
async function listVersions(prefix, option, signal) {
  const response = await request(`${keyPath(prefix)}?list&keys_only&${option}`, { signal });
  const versions = new Map();
  await readLines(response, signal, (line) => {
    if (versions.size === MAX_LISTED)
      throw new Error(
        `The folder has more than ${count(MAX_LISTED, "key")}. Use metastore revert.`,
      );
    versions.set(keyField(line), { revision: line.mod_revision, isLeased: line.lease !== 0 });
  });
  return { versions, revision: response.headers.get("x-metastore-revision") };
}

/** Returns the changes that bring a folder back. Like `metastore revert`, leaves keys with a lease alone. */
async function planRevert(prefix, option, signal) {
  const past = await listVersions(prefix, option, signal);
  const present = await listVersions(prefix, "consistency=linearizable", signal);
  const sides = (key) => [present, past].map(({ versions }) => versions.get(key));
  const names = new Set([...past.versions.keys(), ...present.versions.keys()]);
  const changed = [...names]
    .sort()
    .filter((key) => sides(key)[0]?.revision !== sides(key)[1]?.revision);
  const unleased = changed.filter((key) => !sides(key).some((side) => side?.isLeased));
  if (unleased.length > MAX_REVERTED)
    throw new Error(`More than ${count(MAX_REVERTED, "key")} have changed. Use metastore revert.`);
  const changes = [];
  let bytes = 0;
  for (const key of unleased) {
    const read = (list) =>
      list.versions.has(key) && readKey(key, { revision: list.revision, signal });
    const [now, old] = await Promise.all(
      [present, past].map(async (list) => (await read(list)) || null),
    );
    if (now && old && areEqual(now.bytes, old.bytes)) continue;
    bytes += (now?.bytes.length ?? 0) + (old?.bytes.length ?? 0);
    if (bytes > MAX_EXPORT_BYTES)
      throw new Error("The values are too large. Use metastore revert.");
    changes.push({ key, now, old });
  }
  return { changes, leased: changed.length - unleased.length, revision: past.revision };
}

function previewRevert(prefix, { changes, leased, revision }) {
  const row = ({ key, now, old }) => {
    const [tone, verb] = old ? ["good", now ? "change" : "bring back"] : ["bad", "delete"];
    const summary = el("summary", el(`span.badge.${tone}`, verb), ` ${showKey(key)}`);
    const details = el("details", summary);
    details.ontoggle = () =>
      details.open && details.childElementCount === 1 && details.append(diffView(now, old));
    return el("li", set(details, { open: changes.length <= 3 }));
  };
  const revert = async () => {
    await applyChanges(changes);
    finishFolderAction(
      `Reverted ${count(changes.length, "key")}`,
      "A revert is an ordinary write, so it can be reverted too.",
    );
  };
  openDialog(
    `Revert ${showKey(prefix)} to revision ${revision}?`,
    [
      leased > 0 && el("p.notice.warn", `Left alone because of a lease: ${count(leased, "key")}.`),
      changes.length ? pagedList(changes, row) : el("p", "There is nothing to change."),
    ],
    ...(changes.length
      ? [button(`Revert ${count(changes.length, "key")}`, revert, { className: "primary" })]
      : []),
  );
}

/** Writes changes in as few transactions as the limits allow. Stops at the first that fails. */
async function applyChanges(changes) {
  const size = ({ key, old }) => 2 * key.length + (old?.bytes.length ?? 0);
  for (let done = 0; done < changes.length;) {
    let bytes = 0;
    const fitting = changes
      .slice(done, done + BATCH.keys)
      .filter((it) => (bytes += size(it)) <= BATCH.bytes);
    try {
      const isWritten = await (fitting.length ? writeBatch(fitting) : writeAlone(changes[done]));
      if (!isWritten) throw new Error("Somebody has changed a key since the preview.");
    } catch (error) {
      throw new Error(
        `${error.message} Written before that: ${done} of ${count(changes.length, "key")}.`,
      );
    }
    done += fitting.length || 1;
  }
}

async function writeBatch(changes) {
  const compare = changes.map(({ key, now }) => ({
    key_base64: btoa(key),
    mod_revision: now?.revision ?? 0,
  }));
  const operations = changes.map(({ key, old }) =>
    old
      ? { put: { key_base64: btoa(key), value_base64: btoa(toByteString(old.bytes)) } }
      : { delete: { key_base64: btoa(key) } },
  );
  return (await transact(compare, operations)).succeeded;
}

/** Writes a value that might be too large for a request in base64. */
async function writeAlone({ key, now, old }) {
  const headers = Object.fromEntries([condition(now)]);
  const options = { method: old ? "PUT" : "DELETE", body: old?.bytes, headers, accept: [412] };
  return (await request(keyPath(key), options)).ok;
}
