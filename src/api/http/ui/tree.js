// Left half of the Keys view: the tree, which loads one level at a time, and the search.

const LEVEL_PAGE = 200;
const MAX_MATCHES = 200;
const MAX_REVEALED_DEPTH = 30;

const nextTreeSignal = superseding();
const openFolders = new Set();

/** Key or folder whose entry the tree shows, even if that is not on the first page of its level. */
let revealed = "";

const levelPath = (prefix) => `${keyPath(prefix)}?list&delimiter=/&sizes&limit=${LEVEL_PAGE}`;
const typedKey = () => toKey($("search").value.trim());

/** Returns the folders around a key, the outermost first. A folder is the last of its own. */
const foldersOf = (key) => [...key.matchAll(/\//g)].map(({ index }) => key.slice(0, index + 1));

/** Marks the entry of the shown key or folder, and returns it. */
function markCurrentEntry() {
  const current = shownHash.replace(/@\d+$/, "");
  for (const entry of $("tree").querySelectorAll("[data-hash]"))
    entry.ariaCurrent = entry.dataset.hash === current;
  return $("tree").querySelector("[aria-current=true]");
}

/** Opens the tree at a key or a folder, unless its entry is there already. */
async function revealInTree(key, mustLoad) {
  revealed = key;
  if (!mustLoad && (markCurrentEntry() || !key)) return;
  if (!key.startsWith(typedKey())) $("search").value = "";
  // Each level takes a request.
  for (const folder of foldersOf(key).slice(0, MAX_REVEALED_DEPTH)) openFolders.add(folder);
  await showTree();
  const entry = markCurrentEntry();
  if (entry) $("tree").scrollTop = entry.offsetTop - $("tree").clientHeight / 2;
}

/** Shows the level of the typed prefix. A user who may not list it sees the permitted parts. */
async function showTree() {
  const [signal, typed, list] = [nextTreeSignal(), typedKey(), el("ul")];
  const { prefixes, keys } = readable();
  if (mayList(typed)) {
    await openLevel(list, { prefix: typed, hidden: 0, signal });
  } else {
    const matching = (all) => all.filter((key) => key.startsWith(typed));
    fill(
      list,
      await Promise.all(matching(prefixes).map((prefix) => folderEntry(prefix, 0, signal))),
      matching(keys).map((key) => keyEntry(key, 0)),
    );
  }
  signal.throwIfAborted();
  fill($("tree"), list);
  markCurrentEntry();
  const hint = "Keys that begin with this. Enter searches anywhere in their names.";
  fill($("found"), typed ? hint : !list.firstChild && "There are no keys to show.");
}

/** Returns the lines of one page of a level. */
async function readLevel({ prefix, signal }, from = "") {
  const lines = [];
  await readLines(await request(levelPath(prefix) + from, { signal }), signal, (line) =>
    lines.push(line),
  );
  return lines;
}

/** Fills a list with the first page of a level, or with the page of the revealed entry. */
async function openLevel(list, level) {
  const first = await readLevel(level);
  const child = foldersOf(revealed).find((it) => it.length > level.prefix.length) ?? revealed;
  const last = first.at(-1)?.next && (keyField(first.at(-2)) ?? keyField(first.at(-2), "prefix"));
  if (!last || !child.startsWith(level.prefix) || child <= last)
    return fill(list, await levelEntries(list, level, first));
  const fromStart = async () => {
    fill(list, await levelEntries(list, level, first))
      .querySelector(".entry")
      .focus();
  };
  const later = await readLevel(level, `&from=${escapeKey(child)}`);
  const earlier = el("li", button("Show from the start", fromStart, { className: "entry accent" }));
  return fill(list, earlier, await levelEntries(list, level, later));
}

/** Returns the entries for the lines of a page. Labels leave out the first `level.hidden` bytes. */
function levelEntries(list, level, lines) {
  const entry = (line) => {
    const folder = keyField(line, "prefix");
    // The next page is read at the newest revision: this one may be compacted by then.
    if (line.next) return moreEntry(list, level, /&from=[^&]*/.exec(line.next)[0]);
    if (folder) return folderEntry(folder, level.hidden, level.signal);
    return keyEntry(keyField(line), level.hidden, line.size);
  };
  return Promise.all(lines.map(entry));
}

function moreEntry(list, level, from) {
  const load = async () => {
    list.append(...(await levelEntries(list, level, await readLevel(level, from))));
    entry.nextSibling?.firstChild.focus();
    entry.remove();
  };
  const entry = el("li", button("Show more", load, { className: "entry accent" }));
  return entry;
}

function keyEntry(key, hidden, size) {
  const name = el("span.grow", showKey(key.slice(hidden) || key));
  const anchor = link(keyHash(key), name, size !== undefined && el("span.muted", showSize(size)));
  anchor.dataset.hash = keyHash(key);
  return el("li", set(anchor, { className: "entry" }));
}

/** Returns the entry of a folder, with its level if it is open. A click also shows the folder. */
async function folderEntry(prefix, hidden, signal) {
  const list = el("ul");
  const draw = async () => {
    toggle.ariaExpanded = openFolders.has(prefix);
    fill(list);
    if (openFolders.has(prefix)) await openLevel(list, { prefix, hidden: prefix.length, signal });
  };
  const flip = () => {
    if (!openFolders.delete(prefix)) openFolders.add(prefix);
    if (!hasDraft) {
      if (shownHash !== folderHash(prefix)) history.pushState(null, "", folderHash(prefix));
      guarded(route)();
    }
    return draw();
  };
  const toggle = button(showKey(prefix.slice(hidden)), flip, { className: "entry" });
  toggle.dataset.hash = folderHash(prefix);
  await draw();
  return el("li", toggle, list);
}

/** Streams the names of all readable keys, and keeps those that contain the typed text in any case. */
async function searchKeys() {
  const wanted = $("search").value.trim().toLowerCase();
  if (!wanted) return showTree();
  const [signal, list] = [nextTreeSignal(), el("ul")];
  let [seen, matches] = [0, 0];
  const take = (line) => {
    if (seen++ % 50_000 === 0) fill($("found"), `Searching: ${count(seen - 1, "key")} so far…`);
    if ((line.key ?? showKey(keyField(line))).toLowerCase().includes(wanted)) {
      list.append(keyEntry(keyField(line), 0));
      matches++;
    }
    return matches < MAX_MATCHES;
  };
  fill($("tree"), list);
  const { prefixes, keys } = readable();
  for (const key of keys) take({ key_base64: btoa(key) });
  for (const prefix of prefixes) {
    const path = `${keyPath(prefix)}?list&keys_only`;
    showCurl(path);
    if (matches < MAX_MATCHES) await readLines(await request(path, { signal }), signal, take);
  }
  fill(
    $("found"),
    matches < MAX_MATCHES
      ? `Found ${matches} among ${count(seen, "key")}.`
      : `The first ${matches} matches. Type more to narrow them down.`,
  );
}

/** Moves through the tree with the arrow keys, Home and End. */
function moveInTree(event) {
  const { key, target, altKey, metaKey } = event;
  if (altKey || metaKey) return;
  const entries = [...$("tree").querySelectorAll(".entry")];
  const at = entries.indexOf(target);
  const to = { ArrowDown: at + 1, ArrowUp: at - 1, Home: 0, End: entries.length - 1 }[key];
  if (to !== undefined) entries[to]?.focus();
  else if (key === { true: "ArrowLeft", false: "ArrowRight" }[target.ariaExpanded]) target.click();
  else if (key === "ArrowLeft") target.closest("ul")?.previousSibling?.focus();
  else return;
  event.preventDefault();
}
