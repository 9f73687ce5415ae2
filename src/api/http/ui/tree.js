// Left half of the Keys view: the tree, which loads one level at a time, and the search.

const LEVEL_PAGE = 200;
const MAX_MATCHES = 200;

const nextTreeSignal = superseding();
const openFolders = new Set();

const levelPath = (prefix) => `${keyPath(prefix)}?list&delimiter=/&sizes&limit=${LEVEL_PAGE}`;
const typedKey = () => toKey($("search").value.trim());

/** Shows the level of the typed prefix. A user who may not list it sees the permitted parts. */
async function showTree() {
  const [signal, typed, list] = [nextTreeSignal(), typedKey(), el("ul")];
  const { prefixes, keys } = readable();
  if (mayList(typed)) {
    await loadLevel(list, { prefix: typed, hidden: 0, signal });
  } else {
    const matching = (all) => all.filter((key) => key.startsWith(typed));
    fill(
      list,
      matching(prefixes).map((prefix) => folderEntry(prefix, 0, signal)),
      matching(keys).map((key) => keyEntry(key, 0)),
    );
  }
  fill($("tree"), list);
  const hint = "Keys that begin with this. Enter searches anywhere in their names.";
  fill($("found"), typed ? hint : !list.firstChild && "There are no keys to show.");
}

/** Appends one page of a level to a list. Labels leave out the first `level.hidden` bytes. */
async function loadLevel(list, level, from = "") {
  const { prefix, hidden, signal } = level;
  const entries = [];
  await readLines(await request(levelPath(prefix) + from, { signal }), signal, (line) => {
    const folder = keyField(line, "prefix");
    // The next page is read at the newest revision: this one may be compacted by then.
    if (line.next) entries.push(moreEntry(list, level, /&from=[^&]*/.exec(line.next)[0]));
    else if (folder) entries.push(folderEntry(folder, hidden, signal));
    else entries.push(keyEntry(keyField(line), hidden, line.size));
  });
  list.append(...entries);
}

function moreEntry(list, level, from) {
  const load = async () => {
    await loadLevel(list, level, from);
    entry.nextSibling?.firstChild.focus();
    entry.remove();
  };
  const entry = el("li", button("Show more", load, { className: "entry accent" }));
  return entry;
}

function keyEntry(key, hidden, size) {
  const name = el("span.grow", showKey(key.slice(hidden) || key));
  const anchor = link(keyHash(key), name, size !== undefined && el("span.muted", showSize(size)));
  return el("li", set(anchor, { className: "entry", ariaCurrent: anchor.hash === location.hash }));
}

function folderEntry(prefix, hidden, signal) {
  const list = el("ul");
  const draw = async () => {
    toggle.ariaExpanded = openFolders.has(prefix);
    fill(list);
    if (openFolders.has(prefix)) await loadLevel(list, { prefix, hidden: prefix.length, signal });
  };
  const flip = () => {
    if (!openFolders.delete(prefix)) openFolders.add(prefix);
    showCurl(levelPath(prefix));
    return draw();
  };
  const toggle = button(showKey(prefix.slice(hidden)), flip, {
    className: "entry",
    ariaExpanded: false,
  });
  if (openFolders.has(prefix)) guarded(draw)();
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
