// Routing and start. The fragment names the view: #cluster, #keys/KEY@REVISION, #folder/PREFIX,
// #leases/ID or #live.

const nextViewSignal = superseding();
let shownHash = location.hash;

function shownPlace() {
  const [, name, subject = "", lastSeen] = /^#(\w+)\/?([^@]*)(?:@(\d+))?$/.exec(shownHash) ?? [];
  return { name, subject: unescapeKey(subject), lastSeen: Number(lastSeen) };
}

/** Stops the present view, and shows the one that the fragment names. */
async function route() {
  if (!mayDropDraft()) return history.replaceState(null, "", shownHash);
  hasDraft = false;
  shownHash = location.hash;
  const { name, subject } = shownPlace();
  const view = ["keys", "folder", "leases"].includes(name)
    ? "keys"
    : name === "live"
      ? "live"
      : "cluster";
  const isEntered = $(view).hidden;
  for (const section of document.querySelectorAll("main > section"))
    section.hidden = section.id !== view;
  for (const anchor of document.querySelectorAll("header a"))
    anchor.ariaCurrent = anchor.hash === `#${view}`;
  document.title = `${$(`${view}-title`).textContent} · metastore`;
  $("dialog").close();
  nextDetailSignal();
  const signal = nextViewSignal();
  if (view !== "keys") nextTreeSignal();
  if (view === "cluster") return runCluster(signal);
  if (view === "live") return runLive(signal);
  guarded(() => revealInTree(name === "leases" ? "" : subject, isEntered))();
  return showSubject();
}

/** Shows the key, folder or lease that the fragment names. */
function showSubject() {
  const { name, subject, lastSeen } = shownPlace();
  if (name === "leases") return /^-?\d+$/.test(subject) ? openLease(subject) : openLeases();
  if (subject) return name === "folder" ? openFolder(subject) : openKey(subject, lastSeen);
  showCurl(levelPath(typedKey()));
  fill($("detail"), el("p.muted", "Choose a key to see its value and its history."));
}

/** Reads the present view again. Leaves a draft alone. */
function refresh() {
  return Promise.all([!$("keys").hidden && showTree(), !hasDraft && route()]);
}

$("login-form").onsubmit = async (event) => {
  event.preventDefault();
  const previousUser = session.user;
  try {
    await signIn($("user").value.trim(), $("password").value);
  } catch (error) {
    return fill($("login-problem"), error.message.replace("etcdserver: ", ""));
  }
  $("login-form").reset();
  fill($("login-problem"));
  $("login").close();
  // A token may expire during a pause. Its user's watch then resumes where it stopped.
  if (session.user !== previousUser) resetLiveForUser();
  guarded(refresh)();
};

$("search").oninput = guarded(() => {
  showCurl(levelPath(typedKey()));
  return showTree();
});
$("search-form").onsubmit = guarded(searchKeys);
$("tree").onkeydown = moveInTree;
$("refresh").onclick = guarded(refresh);
$("new-key").onclick = guarded(() => mayDropDraft() && openEditor(null, null));
$("show-leases").onclick = guarded(() => {
  history.pushState(null, "", "#leases");
  return route();
});

$("live-filter").oninput = drawLive;
$("live-prefix").onchange = guarded(() => {
  resetLive();
  return route();
});
$("pause").onclick = guarded(() => {
  live.isPaused = !live.isPaused;
  return route();
});

// A closed dialog would keep its values in memory.
$("dialog").onclose = () => $("dialog").open || fill($("dialog"));

$("copy").onclick = guarded(() => copy($("curl").textContent, $("copy")));

addEventListener("beforeunload", (event) => hasDraft && event.preventDefault());
addEventListener("hashchange", guarded(route));
guarded(async () => {
  // The views report a member that refuses or does not answer.
  await identify(null).catch(() => {});
  resetLiveForUser();
  await route();
})();
