// Displays of values and of their differences. Large ones are shown in parts, because the layout of
// a megabyte of text would freeze the page.

const TEXT_PART = 32 << 10;
const HEX_PART = 4 << 10;
const DIFF_PART = 200;

const textBox = (name, content) => set(el(name, content), { tabIndex: 0 });

function textParts(text) {
  // A part never ends within a surrogate pair.
  const edge = (page) =>
    page * TEXT_PART + (text.codePointAt(page * TEXT_PART - 1) > 0xffff ? 1 : 0);
  return paged(Math.ceil(text.length / TEXT_PART), (page) =>
    textBox("pre", text.slice(edge(page), edge(page + 1))),
  );
}

function hexParts(bytes) {
  const dump = (at) => hexDump(bytes.subarray(at, at + HEX_PART), at);
  return paged(Math.ceil(bytes.length / HEX_PART), (page) =>
    textBox("pre.hex", dump(page * HEX_PART)),
  );
}

/** Returns a display of a value, with a switch between the formats that fit it. */
function valueView(bytes) {
  if (!bytes.length) return el("p.muted", "The value is empty.");
  const text = decode(bytes);
  const formats = {
    JSON: isJson(text) && (() => textParts(indentJson(text))),
    Text: text !== null && (() => textParts(text)),
    Hex: () => hexParts(bytes),
  };
  const names = Object.keys(formats).filter((name) => formats[name]);
  const box = el("div");
  const choose = (name) => {
    for (const choice of choices) choice.ariaPressed = choice.textContent === name;
    fill(box, formats[name]());
  };
  const choices = names.map((name) => button(name, () => choose(name)));
  choose(names[0]);
  return el(
    "div.stack",
    el(
      "div.bar",
      choices,
      el("span.grow"),
      button("Download", () => download(bytes)),
    ),
    box,
  );
}

function download(bytes) {
  // A blob has the origin of the page, so its type must be one that browsers never render.
  const url = URL.createObjectURL(new Blob([bytes], { type: "application/octet-stream" }));
  set(link(url), { download: "value.bin" }).click();
  setTimeout(() => URL.revokeObjectURL(url), 10_000);
}

/** Returns a display of the difference between two values. */
function diffView(before, after) {
  const [head, tail] = commonEnds(before, after);
  if (head === before.length && head === after.length)
    return el("p.muted", "The value does not change.");
  const texts = [before, after].map(decode);
  if (!texts.includes(null)) return textDiff(texts);
  const start = head - (head % 16);
  const changed = [before, after].map((bytes) => bytes.subarray(start, bytes.length - tail + 16));
  const isCut = changed.some((bytes) => bytes.length > HEX_PART);
  const note = `The difference goes on; these are its first ${showSize(HEX_PART)}.`;
  return el(
    "div.stack",
    textDiff(changed.map((bytes) => hexDump(bytes.subarray(0, HEX_PART), start))),
    isCut && el("p.notice.warn", note),
  );
}

function textDiff(texts) {
  // Long lines are cut into several, so that the size of a part is bounded.
  const split = (text) => (text && text.replaceAll("\r", "␍").match(/.{1,400}|^$/gmu)) || [];
  const lines = withoutDistantContext(diffLines(...texts.map(split)));
  const row = ([mark, line]) => el({ "+": "ins", "-": "del" }[mark] ?? "div", `${mark} ${line}`);
  return paged(Math.ceil(lines.length / DIFF_PART), (page) =>
    textBox("pre", lines.slice(page * DIFF_PART, (page + 1) * DIFF_PART).map(row)),
  );
}

/** Replaces each run of lines that are far from any change with an ellipsis. */
function withoutDistantContext(lines) {
  const isNear = (at) => lines.slice(Math.max(0, at - 3), at + 4).some(([mark]) => mark !== " ");
  return lines.flatMap((line, at) => {
    if (isNear(at)) return [line];
    return isNear(at - 1) ? [["…", ""]] : [];
  });
}
