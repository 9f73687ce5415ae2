// Displays of values. Large ones are shown in parts, because the layout of a megabyte of text would
// freeze the page.
//
// A value here is { bytes, object }. `object` is present for an object of Kubernetes, which the
// member decodes: { yaml, title, reveal }, where `reveal` is present for a Secret and reads its data.

const TEXT_PART = 32 << 10;
const MAX_PART_LINES = 1000;
const HEX_PART = 4 << 10;

const textBox = (name, content) => set(el(name, content), { tabIndex: 0 });

/** Splits a text into parts of whole lines where it can. Returns them with their first line numbers. */
function splitIntoParts(text) {
  const parts = [];
  for (let start = 0, line = 1; start < text.length;) {
    const lines = text.slice(start, start + TEXT_PART).split("\n", MAX_PART_LINES + 1);
    const isLast = start + TEXT_PART >= text.length && lines.length <= MAX_PART_LINES;
    const whole =
      isLast || lines.length === 1 ? lines.join("\n") : `${lines.slice(0, -1).join("\n")}\n`;
    // A part never ends within a surrogate pair.
    const end =
      start + whole.length + (text.codePointAt(start + whole.length - 1) > 0xffff ? 1 : 0);
    parts.push({ start, end, line });
    line += lines.length - 1;
    start = end;
  }
  return parts;
}

/** Returns a display of a text with line numbers. `pieces` colours a line. */
function textParts(text, pieces = (line) => [["", line]]) {
  const parts = splitIntoParts(text);
  const coloured = ([kind, piece]) => (kind && piece ? el(`span.${kind}`, piece) : piece);
  return paged(parts.length, (page) => {
    const { start, end, line } = parts[page];
    const lines = text.slice(start, end).replace(/\n$/, "").split("\n");
    const box = textBox(
      "pre.numbered",
      lines.map((one) => el("span.line", pieces(one).map(coloured), "\n")),
    );
    box.style.counterReset = `line ${line - 1}`;
    box.style.setProperty("--digits", `${String(line + lines.length).length}ch`);
    return box;
  });
}

function hexParts(bytes) {
  const dump = (at) => hexDump(bytes.subarray(at, at + HEX_PART), at);
  return paged(Math.ceil(bytes.length / HEX_PART), (page) =>
    textBox("pre.hex", dump(page * HEX_PART)),
  );
}

/** Returns a display of a value, with a switch between the formats that fit it. */
function valueView(key, { bytes, object }) {
  if (!bytes.length) return el("p.muted", "The value is empty.");
  if (object?.reveal) return maskedView(key, bytes, object);
  const text = decodeText(bytes);
  const formats = {
    Object: object && (() => textParts(object.yaml, yamlPieces)),
    JSON: isJson(text) && (() => textParts(indentJson(text), jsonPieces)),
    YAML: text !== null && isYaml(key, text) && (() => textParts(text, yamlPieces)),
    Text: text !== null && (() => textParts(text)),
    Hex: () => hexParts(bytes),
  };
  const names = Object.keys(formats).filter((name) => formats[name]);
  const box = el("div");
  let chosen;
  const choose = (name) => {
    chosen = name;
    for (const choice of choices) choice.ariaPressed = choice.textContent === name;
    fill(box, formats[name]());
  };
  const choices = names.map((name) => button(name, () => choose(name)));
  choose(names[0]);
  const copied = () =>
    chosen === "Object" ? object.yaml : (text ?? Array.from(bytes, (byte) => hex(byte)).join(""));
  return el(
    "div.stack",
    el(
      "div.bar",
      choices,
      el("strong.grow", object?.title),
      button("Copy value", ({ target }) => copy(copied(), target)),
      button("Download", () => download([bytes], "value.bin")),
    ),
    box,
  );
}

/** Returns a display of a Secret, which offers no format that has its data until they are asked for. */
function maskedView(key, bytes, { yaml, title, reveal }) {
  const show = async () => {
    const shown = valueView(key, { bytes, object: { yaml: await reveal(), title } });
    view.replaceWith(shown);
    shown.querySelector("button").focus();
  };
  const view = el(
    "div.stack",
    el("div.bar", el("strong.grow", title), button("Show secrets", show)),
    textParts(yaml, yamlPieces),
  );
  return view;
}

function download(chunks, name) {
  // A blob has the origin of the page, so its type must be one that browsers never render.
  const url = URL.createObjectURL(new Blob(chunks, { type: "application/octet-stream" }));
  set(link(url), { download: name }).click();
  setTimeout(() => URL.revokeObjectURL(url), 10_000);
}
