// Building blocks of the views. Strings enter the document as text nodes only; the content security
// policy turns off every function that would parse them as HTML.

const $ = (id) => document.getElementById(id);

/** Replaces the children of an element, leaving out false, null and "". Returns the element. */
function fill(parent, ...children) {
  parent.replaceChildren(...children.flat().filter((child) => child || child === 0));
  return parent;
}

/** Returns a new element. `name` is a tag with classes, as in "p.notice.bad". */
function el(name, ...children) {
  const [tag, ...classes] = name.split(".");
  const element = document.createElement(tag);
  element.classList.add(...classes);
  return fill(element, ...children);
}

const set = Object.assign;
const link = (href, ...children) => set(el("a", ...children), { href });
const keyHash = (key) => `#keys/${escapeKey(key)}`;
const announce = (text) => fill($("announcement"), text);
const problemBox = () => document.querySelector("dialog[open] [role=alert]") ?? $("problem");

/** Returns a handler that runs `action` and shows its failure. */
function guarded(action) {
  return async (event) => {
    if (event?.type === "submit") event.preventDefault();
    const problem = fill(problemBox());
    try {
      await action(event);
    } catch (error) {
      if (error.name === "AbortError") return;
      // The user may have closed the dialog while the action ran.
      const isShown = problem.isConnected && problem.closest("dialog")?.open !== false;
      fill(isShown ? problem : problemBox(), error.message).scrollIntoView({ block: "nearest" });
    }
  };
}

/** Returns a button. It ignores clicks while its action runs, so that nothing is written twice. */
function button(label, action, properties = {}) {
  const element = set(el("button", label), properties);
  element.onclick = async (event) => {
    if (element.ariaBusy) return;
    element.ariaBusy = "true";
    await guarded(action)(event);
    element.ariaBusy = null;
  };
  return element;
}

/** Puts a text on the clipboard, and says so on the button that was pressed. */
function copy(text, pressed) {
  const provide = (event) => {
    event.clipboardData.setData("text/plain", text);
    event.preventDefault();
  };
  // Safari copies only while something is selected.
  getSelection().selectAllChildren(pressed);
  document.addEventListener("copy", provide);
  // Unlike navigator.clipboard, this also works on pages without TLS.
  const isCopied = document.execCommand("copy");
  document.removeEventListener("copy", provide);
  getSelection().removeAllRanges();
  if (!isCopied) throw new Error("The browser does not let this page copy.");
  announce("Copied");
  pressed.classList.add("good");
  setTimeout(() => pressed.classList.remove("good"), 1000);
}

/** Returns a list of names and values. */
function facts(values) {
  const fact = ([name, value]) => el("div", el("dt", name), el("dd", value));
  return el("dl", Object.entries(values).map(fact));
}

/** Sets a status badge. An unchanged text is left alone, or screen readers would repeat it. */
function setStatus(element, tone, text) {
  element.className = `badge ${tone}`;
  if (element.textContent !== text) element.textContent = text;
}

/** Opens the dialog, or replaces its content. */
function openDialog(title, content, ...actions) {
  const heading = set(el("h2", title), { id: "dialog-title", tabIndex: -1 });
  const problem = set(el("p.notice.bad"), { role: "alert" });
  const close = button("Close", () => $("dialog").close());
  fill($("dialog"), heading, content, problem, el("div.bar", actions, close)).showModal();
  heading.focus();
}

/** Returns a box that shows one of `pages` at a time, so that the document stays small. */
function paged(pages, render) {
  if (pages <= 1) return render(0);
  const box = el("div", render(0));
  const number = set(el("input"), { type: "number", min: 1, max: pages, value: 1, required: true });
  number.oninput = () => number.validity.valid && fill(box, render(number.value - 1));
  return el("div.stack", box, el("label.bar", "Part", number, `of ${pages}`));
}

/** Returns a list with a row for each item, a hundred at a time. */
function pagedList(items, row) {
  const part = (page) => items.slice(page * 100, (page + 1) * 100);
  return paged(Math.ceil(items.length / 100), (page) => el("ul.rows", part(page).map(row)));
}

/** Returns a function that aborts the signal it returned last, and returns a new one. */
function superseding() {
  let controller;
  return () => {
    controller?.abort();
    controller = new AbortController();
    return controller.signal;
  };
}

const delay = (milliseconds) => new Promise((resolve) => setTimeout(resolve, milliseconds));
