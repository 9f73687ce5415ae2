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
    const isWrite = options.isWrite ?? ["PUT", "DELETE"].includes(options.method);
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
  const byCertificate = session.user ? ["--cert", "client.crt", "--key", "client.key"] : [];
  const user = session.token ? ["-u", session.user] : byCertificate;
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

/** Gets a token for a password, and acts as its user from then on. */
async function signIn(name, password) {
  const body = JSON.stringify({ name, password });
  const { token } = await requestJson("/v3/auth/authenticate", {
    method: "POST",
    body,
    token: null,
  });
  await identify(token);
}

/** Asks who the sender of a token is. Without a token, the browser's certificate may name a user. */
async function identify(token) {
  const { name, roles, permissions } = await requestJson("/-/user", { token });
  if (name === null) return;
  // A certificate may only open the port.
  if (!token && !roles.length) return askToSignIn();
  const grants = roles.includes("root") ? null : permissions.map(toGrant);
  set(session, { user: name, token, roles, grants });
  set($("account"), { hidden: false, textContent: name, onclick: showAccount });
  $("new-key").hidden = grants?.every((grant) => !grant.writes) ?? false;
}

/** Converts a permission of the API. `prefix` is null unless its range is that of a prefix. */
function toGrant(permission) {
  const first = keyField(permission);
  const end = keyField(permission, "range_end");
  const next = first.slice(0, -1) + String.fromCharCode(first.charCodeAt(first.length - 1) + 1);
  let prefix = end === next ? first : null;
  if (first <= "\0" && end === "\0") prefix = "";
  return { first, end, prefix, reads: permission.read, writes: permission.write };
}

/** Returns whether to offer writes of a key. The server has the last word. */
function mayWrite(key) {
  const covers = ({ first, end }) =>
    end ? key >= first && (end === "\0" || key < end) : key === first;
  return session.grants?.some((grant) => grant.writes && covers(grant)) ?? true;
}

/** Returns whether one permission gives the user a right to all keys with a prefix. */
function hasRightToAll(right, prefix) {
  const covers = ({ first, end }) =>
    (prefix || "\0") >= first && (end === "\0" || (prefix < end && !end.startsWith(prefix)));
  return session.grants?.some((grant) => grant[right] && covers(grant)) ?? true;
}

const mayList = (prefix) => hasRightToAll("reads", prefix);
const mayWriteAll = (prefix) => hasRightToAll("writes", prefix);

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
    !session.token && el("p", "The browser's certificate names this user."),
    el("p.muted", `Roles: ${session.roles.join(", ") || "none"}`),
    pagedList(rights.length ? rights : ["May use no keys"], (right) => el("li", right)),
  ];
  // Reloading forgets the token, and everything that was read with it.
  openDialog(
    `Signed in as ${session.user}`,
    content,
    session.token
      ? button("Sign out", () => location.reload())
      : button("Sign in with a password", () => $("login").showModal()),
  );
}
