// Cluster view: polls /-/cluster, and derives rates from the counters of two answers.

const CHART_POINTS = 60;

/** Time before the end of a certificate from which the member's log warns too. */
const WARNING_SECONDS = 30 * 86400;

const showRate = (rate) =>
  Number.isFinite(rate) ? numbers.format(rate < 10 ? rate : Math.round(rate)) : "–";
const showLatency = (seconds) =>
  Number.isFinite(seconds) ? `${(seconds * 1000).toFixed(2)} ms` : "–";

async function runCluster(signal) {
  showCurl("/-/cluster");
  const samples = [];
  let last = { members: [], at: 0 };
  for (; !signal.aborted; await delay(1000)) {
    if (document.hidden || $("account").textContent === "Sign in") continue;
    try {
      const at = performance.now();
      const overview = await requestJson("/-/cluster", {
        signal: AbortSignal.any([signal, AbortSignal.timeout(5000)]),
      });
      for (const member of overview.members) {
        const before = last.members.find(({ id }) => id === member.id);
        member.rates = memberRates(member, before, (at - last.at) / 1000);
      }
      last = { members: overview.members, at };
      samples.push({ time: Date.now(), ...clusterRates(overview.members) });
      if (samples.length > CHART_POINTS) samples.shift();
      drawCluster(overview, samples);
    } catch (error) {
      if (signal.aborted) return;
      setStatus($("health"), "bad", error.message);
      // Old numbers would pass for present ones. The links lead to the pages of other members.
      fill($("rates"));
      fill($("store"));
      fill($("replication"));
      fill(
        $("members"),
        last.members.map((member) => memberCard({ ...member, state: "unknown" })),
      );
    }
  }
}

/** Returns the rates between two reports. A rate is NaN if a report is missing or a counter was reset. */
function memberRates(now, before, seconds) {
  const growth = (name) => (now[name] >= before?.[name] ? now[name] - before[name] : NaN);
  return {
    writes: growth("revision") / seconds,
    requests: growth("requests") / seconds,
    fsync: growth("fsync_seconds") / growth("fsyncs"),
  };
}

function clusterRates(members) {
  const known = (name) => members.map(({ rates }) => rates[name]).filter(Number.isFinite);
  const requests = known("requests");
  return {
    writes: members.find(({ role }) => role === "leader")?.rates.writes,
    requests: requests.length ? requests.reduce((sum, rate) => sum + rate) : NaN,
    fsync: Math.max(...known("fsync")),
  };
}

/** Returns the tone and the text of the cluster's status. */
function health({ members, majority, leader_id }) {
  const up = members.filter(({ state }) => state === "up" || state === "older");
  const answering = `${up.length} of ${count(members.length, "member")} up`;
  if (!majority) return ["bad", `No majority: ${answering}`];
  if (!up.some(({ id }) => id === leader_id)) return ["bad", `No leader: ${answering}`];
  if (members.some(({ alarms }) => alarms.length)) return ["bad", `Alarm: ${answering}`];
  return up.length < members.length
    ? ["warn", `Degraded: ${answering}`]
    : ["good", `Healthy: ${answering}`];
}

function drawCluster(overview, samples) {
  setStatus($("health"), ...health(overview));
  const rate = (title, name, show, minTop) =>
    el(
      "div.card.rate",
      el("span.muted", title),
      el("strong", show(samples.at(-1)[name])),
      chart(
        samples.map(({ time, [name]: value }) => ({ time, value })),
        show,
        minTop,
      ),
    );
  update($("rates"), [
    rate("Revisions/s", "writes", showRate, 1),
    rate("Requests/s", "requests", showRate, 1),
    rate("Worst fsync", "fsync", showLatency, 0.001),
  ]);
  update($("store"), storeCard(overview));
  update($("members"), overview.members.map(memberCard));
  update($("replication"), replicationCards(overview.replication));
}

/** Returns the content of the card about the whole store. */
function storeCard({ keys, store_bytes: size, quota_bytes: quota, members }) {
  const backup = members.find(({ role }) => role === "leader")?.backup;
  const share = size / quota;
  const used = quota && `${Math.round(100 * share)} % of ${showSize(quota)}`;
  return [
    facts({
      Keys: keys === null ? "counting" : numbers.format(keys),
      Size: size === null ? "–" : showSize(size),
      Quota: quota ? warnedIf(share >= 0.8, used) : "none",
      "Last back-up": lastBackup(backup, members),
      "Certificates end": certificatesEnd(members),
    }),
    ...(backup?.problems ?? []).map((problem) =>
      el("p.notice.bad", `The back-up is held up: ${problem}`),
    ),
  ];
}

const warnedIf = (isUrgent, text) => (isUrgent ? el("span.badge.bad", text) : text);

/** Returns up to when the continuous back-up is complete. Only the leader knows that. */
function lastBackup(backup, members) {
  if (!members.some((member) => member.backup)) return "not set up";
  if (backup?.lag_seconds === undefined) return warnedIf(true, "no leader uploads");
  if (!backup.base_time) return warnedIf(true, "no base yet");
  return warnedIf(backup.problems.length, `${showDuration(backup.lag_seconds)} ago`);
}

/** Returns when the first certificate or authority of any member ends. */
function certificatesEnd(members) {
  const ends = members.flatMap(({ certificates = [] }) => certificates.map((it) => it.not_after));
  if (!ends.length) return "no TLS";
  const first = Math.min(...ends);
  const left = Math.floor(first - Date.now() / 1000);
  const date = new Date(first * 1000).toLocaleDateString([], { dateStyle: "medium" });
  return warnedIf(
    left < WARNING_SECONDS,
    left < 0 ? `ended ${date}` : `${date}, in ${showDuration(left)}`,
  );
}

/** Returns a card for a cluster that is read-only, and none for one that takes writes. */
function replicationCards(state) {
  if (!state || state.role === "primary") return [];
  const problems = [...(state.problems ?? [])];
  if (state.different_revision) {
    problems.unshift(`The keys differ from the source's at revision ${state.different_revision}.`);
  }
  const ofStandby = () => ({
    Source: state.source,
    Lag: state.has_copy
      ? `${count(state.lag_revisions, "revision")}, ${state.lag_seconds} s`
      : "first copy",
    "Equal hashes at": state.equal_revision ?? "–",
    Promotion: state.promotion ?? "–",
  });
  const badge = el(`span.badge.${problems.length ? "bad" : "warn"}`, state.role);
  const card = el(
    "article.card",
    el("div.bar", el("h3.grow", "Read-only"), badge),
    state.role === "standby" && facts(ofStandby()),
    state.successor && facts({ Successor: state.successor }),
    problems.map((problem) => el("p.notice.bad", problem)),
  );
  return [set(card, { ariaLabel: "Read-only" })];
}

/** Replaces only the nodes that differ, so that focus, selection and reading position survive. */
function update(parent, children) {
  if (parent.childNodes.length !== children.length) {
    fill(parent, children);
    return;
  }
  children.forEach((child, index) => {
    const old = parent.childNodes[index];
    if (!old.cloneNode().isEqualNode(child.cloneNode())) old.replaceWith(child);
    else update(old, [...child.childNodes]);
  });
}

const STATE_NOTES = {
  older: "This member answers, but its version makes no report.",
  unstarted: "This member was added, and has not been started yet.",
};

function memberCard(member) {
  const { state, client_url: url } = member;
  const name = member.name || `Member ${member.id}`;
  const part = member.doubt ? "in doubt" : member.role;
  const role = state === "up" ? part : state;
  const tone = { leader: "accent", follower: "good", unreachable: "bad" }[role] ?? "warn";
  const alarms = member.alarms.map((alarm) => el("span.badge.bad", alarm));
  const card = el(
    `article.card.${state}`,
    el("div.bar", el("h3.grow", name), alarms, el(`span.badge.${tone}`, role)),
    el("p", /^https?:\/\//.test(url) ? link(`${url}/-/ui`, url) : url || member.peer_url),
    member.doubt ? el("p", member.doubt) : [],
    { up: memberFacts, unreachable: absence }[state]?.(member) ?? el("p.muted", STATE_NOTES[state]),
  );
  return set(card, { ariaLabel: name });
}

/** Returns since when a member is silent, why that may be, and what to do. */
function absence({ silent_s: silent, cause, remedy, error }) {
  const since =
    silent === null
      ? "Not heard since the others started"
      : `Silent for ${showDuration(silent)}, since ${showTime(Date.now() - 1000 * silent).replace(/:\d\d(?!:)/, "")}`;
  // The remedy has commands between backticks.
  const steps = remedy.split("`").map((part, at) => (at % 2 ? el("code", part) : part));
  return el(
    "div.stack",
    el("strong", since),
    set(el("p", el("span.muted", "Likely cause: "), cause), { title: error }),
    el("p", el("span.muted", "Remedy: "), steps),
  );
}

function memberFacts(member) {
  return facts({
    Lag: numbers.format(member.lag),
    Revision: member.revision,
    Term: member.term,
    Data: showSize(member.db_size_bytes),
    "Requests/s": showRate(member.rates.requests),
    Fsync: showLatency(member.rates.fsync),
    Watches: numbers.format(member.watches),
    Uptime: showDuration(member.uptime_s),
    Version: member.version,
  });
}
