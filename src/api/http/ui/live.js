// Live view: the watch stream. Memory and drawing are bounded whatever the rate of changes is: only
// the newest changes are kept, with the beginnings of their values, and a timer draws them.

const LIVE_ROWS = 100;
const PREVIEW_LENGTH = 120;

/** State of the view. `revision` is the last one received; the watch resumes after it. */
const live = { changes: [], total: 0, revision: 0, isPaused: false };

function resetLive() {
  set(live, { changes: [], total: 0, revision: 0, isPaused: false });
}

/** Starts anew, with a prefix that the user may watch. */
function resetLiveForUser() {
  $("live-prefix").value ||= showKey(readable().prefixes[0] ?? "");
  resetLive();
}

/** Watches until `signal` aborts. A pause closes the stream, so the store's history is the buffer. */
async function runLive(signal) {
  const path = `${keyPath(toKey($("live-prefix").value.trim()))}?watch&prefix`;
  showCurl(path, "-N");
  fill($("pause"), live.isPaused ? "Resume" : "Pause");
  setStatus($("live-state"), "warn", live.isPaused ? "Paused" : "Connecting");
  drawLive();
  if (live.isPaused) return;
  const timer = setInterval(drawLive, 250);
  signal.addEventListener("abort", () => clearInterval(timer));
  for (; !signal.aborted; await delay(1000)) {
    try {
      const from = live.revision ? `&revision=${live.revision + 1}` : "";
      const response = await request(path + from, { signal });
      live.revision ||= Number(response.headers.get("x-metastore-revision"));
      setStatus($("live-state"), "good", "Watching");
      await readLines(response, signal, takeRevision);
    } catch (error) {
      if (signal.aborted) return;
      setStatus($("live-state"), "bad", error.message);
      if (error.status === 401 || error.status === 403) return;
      if (error.status === 410) {
        live.changes.push({
          revision: live.revision + 1,
          type: "gap",
          preview: "Changes were compacted before they were read.",
        });
        live.revision = 0;
      }
    }
  }
}

/** Returns a test for whether a change passes the filter. Notes about gaps always do. */
function liveFilter() {
  const wanted = $("live-filter").value.trim().toLowerCase();
  return ({ key }) => !wanted || !key || showKey(key).toLowerCase().includes(wanted);
}

function takeRevision({ revision, events = [], isTooLong, ...stamp }) {
  live.revision = revision;
  live.total += events.length;
  if (isTooLong)
    live.changes.push({ revision, type: "large", preview: "This revision is too large to show." });
  const matching = events.map((event) => ({ ...event, key: keyField(event) })).filter(liveFilter());
  for (const event of matching.slice(-LIVE_ROWS))
    live.changes.push({
      revision,
      type: event.type,
      key: event.key,
      preview: preview(event),
      stamp,
    });
  live.changes.splice(0, live.changes.length - LIVE_ROWS);
}

/** Returns the beginning of a value. Of an object of Kubernetes it is the kind, so no Secret is shown. */
function preview({ value = "", value_base64 }) {
  const head = value_base64
    ? atob(value_base64.slice(0, 2 * PREVIEW_LENGTH))
    : value.slice(0, PREVIEW_LENGTH);
  if (isKubernetesJson(value) && /"kind"\s*:\s*"Secret"/.test(value)) return "(Secret)";
  const kind = protobufKind(head);
  if (kind) return `(${[...kind].join("")})`;
  // The preview is a copy, because a slice would keep the whole value in memory.
  return value_base64 || head.includes("\0") ? "(binary)" : [...head].join("");
}

function drawLive() {
  fill($("live-count"), count(live.total, "change"));
  const rows = live.changes
    .filter(liveFilter())
    .map((change) => (change.row ??= changeRow(change)));
  // Rows that stay are not touched, so that they keep the focus.
  const body = $("events");
  for (const row of body.querySelectorAll("tr")) if (!rows.includes(row)) row.remove();
  rows.forEach((row, at) => row.isConnected || body.insertBefore(row, rows[at - 1] ?? null));
}

function changeRow({ revision, type, key, preview, stamp = {} }) {
  const tone = { put: "good", delete: "bad" }[type] ?? "warn";
  const lastSeen = type === "delete" ? revision - 1 : revision;
  const name =
    key &&
    set(link(`${keyHash(key)}@${lastSeen}`, showKey(key)), { title: showKey(key), dir: "ltr" });
  const cells = [revision, el(`span.badge.${tone}`, type), name, preview, showStamp(stamp)];
  return el(
    "tr",
    cells.map((cell) => el("td", cell)),
  );
}
