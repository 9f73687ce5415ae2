// Requests to the member that served the page, and the user who makes them.

/** Length in characters beyond which a line is not parsed. One revision may change millions of keys. */
const MAX_LINE = 4 << 20;

/** Signed-in user. `grants` is null while nothing is known to be forbidden. */
const session = { user: null, token: null, roles: [], grants: null };

/** Sends a request. Throws unless it succeeds or its status is in `accept`. */
async function request(path, { accept = [], token = session.token, ...options } = {}) {
  // With this header, a 401 does not open the browser's own password dialog.
  const headers = { "X-Requested-With": "fetch", ...options.headers };
  if (token) headers.Authorization = `Bearer ${token}`;
  let response;
  try {
    response = await fetch(location.origin + path, { ...options, headers, cache: "no-store" });
  } catch (error) {
    if (error.name === "AbortError") throw error;
    const isWrite = ["PUT", "DELETE"].includes(options.method);
    throw new Error(
      `${location.host} does not answer.${isWrite ? " The outcome is unknown." : ""}`,
    );
  }
  const { ok, status } = response;
  if (ok || accept.includes(status)) return response;
  if (status === 401 && token === session.token) askToSignIn();
  const body = await response.json().catch(() => ({}));
  const message =
    body.error?.message ?? body.message ?? `The member answers with status ${status}.`;
  throw set(new Error(status === 401 ? "Sign in to continue." : message), { status });
}

/** Returns the JSON of an answer. Ids become strings, because numbers beyond 2^53 are rounded. */
async function requestJson(path, options) {
  const text = await (await request(path, options)).text();
  return JSON.parse(text.replace(/("(?:\w+_)?id":)(-?\d+)/g, '$1"$2"'));
}

/** Passes each JSON line of an answer to `take`, until it returns false. */
async function readLines(response, signal, take) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let pending = "";
  let yielded = performance.now();
  try {
    for (let chunk; !(chunk = await reader.read()).done;) {
      signal.throwIfAborted();
      for (const [index, piece] of chunk.value.split("\n").entries()) {
        if (index > 0 && pending) {
          if (take(parseLine(pending)) === false) return;
          pending = "";
        }
        if (pending.length <= MAX_LINE) pending += piece;
      }
      // Buffered chunks arrive without a break, in which the page could handle input.
      if (performance.now() - yielded > 30) {
        await delay(0);
        yielded = performance.now();
      }
    }
    signal.throwIfAborted();
  } finally {
    reader.cancel().catch(() => {});
  }
}

function parseLine(text) {
  if (text.length > MAX_LINE)
    return { isTooLong: true, revision: Number(/^\{"revision":(\d+)/.exec(text)?.[1]) };
  const line = JSON.parse(text);
  if (line.error) throw new Error(line.error.message);
  return line;
}

/** Returns a request as a curl command. It names the user, never the token. */
function curl(path, ...options) {
  const quote = (word) => (/^[\w./:@-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);
  const user = session.user ? ["-u", session.user] : [];
  return ["curl", ...user, ...options, location.origin + path].map(quote).join(" ");
}

const showCurl = (...words) => fill($("curl"), curl(...words));

function askToSignIn() {
  // Asks once: polling must not reopen a dialog that the user has closed.
  if ($("account").textContent === "Sign in") return;
  set($("account"), {
    hidden: false,
    textContent: "Sign in",
    onclick: () => $("login").showModal(),
  });
  $("login").showModal();
}

/** Gets a token, and the permissions of the user's roles. */
async function signIn(name, password) {
  const call = (path, body, token) =>
    requestJson(`/v3/auth/${path}`, { method: "POST", body: JSON.stringify(body), token });
  const { token } = await call("authenticate", { name, password }, null);
  const { roles = [] } = await call("user/get", { name }, token);
  let grants = null;
  if (!roles.includes("root")) {
    const answers = await Promise.all(roles.map((role) => call("role/get", { role }, token)));
    grants = answers.flatMap((answer) => answer.perm ?? []).map(toGrant);
  }
  set(session, { user: name, token, roles, grants });
  set($("account"), { textContent: name, onclick: showAccount });
}

/** Converts a permission of etcd's API. `prefix` is null unless its range is that of a prefix. */
function toGrant({ permType = "READ", key = "", range_end = "" }) {
  const [first, end] = [atob(key), atob(range_end)];
  const next = first.slice(0, -1) + String.fromCharCode(first.charCodeAt(first.length - 1) + 1);
  let prefix = end === next ? first : null;
  if (first <= "\0" && end === "\0") prefix = "";
  return { first, end, prefix, reads: permType !== "WRITE", writes: permType !== "READ" };
}

/** Returns whether to offer writes of a key. The server has the last word. */
function mayWrite(key) {
  const covers = ({ first, end }) =>
    end ? key >= first && (end === "\0" || key < end) : key === first;
  return session.grants?.some((grant) => grant.writes && covers(grant)) ?? true;
}

/** Returns whether one permission lets the user read all keys with a prefix. */
function mayList(prefix) {
  const covers = ({ first, end }) =>
    (prefix || "\0") >= first && (end === "\0" || (prefix < end && !end.startsWith(prefix)));
  return session.grants?.some((grant) => grant.reads && covers(grant)) ?? true;
}

/** Returns the outermost prefixes that the user may list, and the readable single keys outside them. */
function readable() {
  if (!session.grants) return { prefixes: [""], keys: [] };
  const grants = session.grants.filter((grant) => grant.reads);
  const prefixes = [];
  const isOutside = (key) => !prefixes.some((prefix) => key.startsWith(prefix));
  for (const prefix of grants.flatMap((grant) => grant.prefix ?? []).sort()) {
    if (isOutside(prefix)) prefixes.push(prefix);
  }
  const keys = new Set(grants.filter((grant) => !grant.end).map((grant) => grant.first));
  return { prefixes, keys: [...keys].filter(isOutside) };
}

function describeGrant({ first, end, prefix, reads, writes }) {
  const may = `May ${[reads && "read", writes && "write"].filter(Boolean).join(" and ")}`;
  if (prefix === "") return `${may} all keys`;
  if (prefix) return `${may} keys that begin with ${showKey(prefix)}`;
  if (!end) return `${may} the key ${showKey(first)}`;
  return `${may} keys from ${showKey(first)} ${end === "\0" ? "on" : `to before ${showKey(end)}`}`;
}

function showAccount() {
  const rights = session.grants?.map(describeGrant) ?? ["May do everything"];
  const content = [
    el("p.muted", `Roles: ${session.roles.join(", ") || "none"}`),
    pagedList(rights.length ? rights : ["May use no keys"], (right) => el("li", right)),
  ];
  // Reloading forgets the token, and everything that was read with it.
  openDialog(
    `Signed in as ${session.user}`,
    content,
    button("Sign out", () => location.reload()),
  );
}
