// Cluster view: polls /-/cluster, and derives rates from the counters of two answers.

const CHART_POINTS = 60;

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
      samples.push(clusterRates(overview.members));
      if (samples.length > CHART_POINTS) samples.shift();
      drawCluster(overview, samples);
    } catch (error) {
      if (signal.aborted) return;
      setStatus($("health"), "bad", error.message);
      // Old numbers would pass for present ones. The links lead to the pages of other members.
      fill($("rates"));
      fill($("replication"));
      fill(
        $("members"),
        last.members.map((member) => memberCard({ ...member, state: "unknown", error: "" })),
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
  const rate = (title, name, show) => {
    const values = samples.map((sample) => sample[name]);
    return el(
      "div.card.rate",
      el("span.muted", title),
      el("strong", show(values.at(-1))),
      chart(values),
    );
  };
  update($("rates"), [
    rate("Revisions/s", "writes", showRate),
    rate("Requests/s", "requests", showRate),
    rate("Worst fsync", "fsync", showLatency),
  ]);
  update($("members"), overview.members.map(memberCard));
  update($("replication"), replicationCards(overview.replication));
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

function chart(samples) {
  const shape = (tag, attributes) => {
    const element = document.createElementNS("http://www.w3.org/2000/svg", tag);
    for (const pair of Object.entries(attributes)) element.setAttribute(...pair);
    return element;
  };
  // The first answer has no rates.
  const values = samples.slice(1).map((value) => (Number.isFinite(value) ? value : 0));
  const top = Math.max(0, ...values) || 1;
  const right = Math.max(1, values.length - 1);
  const points = values.map((value, x) => `${x},${48 - (44 * value) / top}`).join(" ");
  const svg = shape("svg", {
    viewBox: `0 0 ${right} 50`,
    preserveAspectRatio: "none",
    "aria-hidden": true,
  });
  if (values.length < 2) return svg;
  return fill(
    svg,
    shape("polygon", { points: `0,50 ${points} ${right},50` }),
    shape("polyline", { points }),
  );
}

const STATE_NOTES = {
  older: "This member answers, but its version makes no report.",
  unstarted: "This member was added, and has not been started yet.",
};

function memberCard(member) {
  const { state, client_url: url } = member;
  const name = member.name || `Member ${member.id}`;
  const role = state === "up" ? member.role : state;
  const tone = { leader: "accent", follower: "good", unreachable: "bad" }[role] ?? "warn";
  const alarms = member.alarms.map((alarm) => el("span.badge.bad", alarm));
  const card = el(
    `article.card.${state}`,
    el("div.bar", el("h3.grow", name), alarms, el(`span.badge.${tone}`, role)),
    el("p", /^https?:\/\//.test(url) ? link(`${url}/-/ui`, url) : url || member.peer_url),
    state === "up" ? memberFacts(member) : el("p.muted", member.error ?? STATE_NOTES[state]),
  );
  return set(card, { ariaLabel: name });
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
