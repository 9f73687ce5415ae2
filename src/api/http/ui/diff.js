// Differences between two values: by lines, and within a changed line by words.

const DIFF_PART = 200;
const MAX_ALIGNED_LINES = 3000;
const MAX_ALIGNED_WORDS = 500;

/** Number of changed lines whose words are aligned. In the others, only the common ends are found. */
const MAX_REFINED_LINES = 200;

/** Characters in a row. Longer lines are cut into several, so that the size of a part is bounded. */
const ROW_LENGTH = 400;

/** Returns a display of the difference between two values, of which either may be null. */
function diffView(...values) {
  const [before, after] = values.map((value) => value?.bytes ?? new Uint8Array());
  const [head, tail] = commonEnds(before, after);
  if (head === before.length && head === after.length)
    return el("p.muted", "The value does not change.");
  if (values.every((value) => !value || value.object)) {
    const texts = values.map((value) => value?.object.yaml);
    if (texts[0] === texts[1]) return el("p.muted", "Only hidden fields of the object change.");
    return textDiff(texts);
  }
  if (values.some((value) => value?.object?.reveal))
    return el("p.muted", "This is a Secret, so the difference is not shown.");
  const texts = [before, after].map(decodeText);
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
  const split = (text) => (text ? text.replaceAll("\r", "␍").split("\n") : []);
  const lines = withoutDistantContext(diffLines(...texts.map(split)));
  const rows = withChangedWords(lines).flatMap(toRows);
  const piece = ([isChanged, text]) => (isChanged ? el("mark", text) : text);
  const row = ([mark, pieces]) =>
    el({ "+": "ins", "-": "del" }[mark] ?? "div", `${mark} `, pieces.map(piece));
  return paged(Math.ceil(rows.length / DIFF_PART), (page) =>
    textBox("pre", rows.slice(page * DIFF_PART, (page + 1) * DIFF_PART).map(row)),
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

/** Turns the text of each line into pieces [isChanged, text]. Pairs each removed line with an added one. */
function withChangedWords(lines) {
  const result = lines.map(([mark, text]) => [
    mark,
    [[false, mark === " " ? shortened(text) : text]],
  ]);
  let removed = [];
  let paired = 0;
  let refined = 0;
  for (const [at, [mark, text]] of lines.entries()) {
    if (mark === "-") {
      removed.push(at);
    } else if (mark !== "+") {
      removed = [];
      paired = 0;
    } else if (paired < removed.length) {
      const old = removed[paired++];
      const maxWords = refined++ < MAX_REFINED_LINES ? MAX_ALIGNED_WORDS : 0;
      [result[old][1], result[at][1]] = diffWords(lines[old][1], text, maxWords);
    }
  }
  return result;
}

/** Returns the pieces of a line before and after its change. */
function diffWords(before, after, maxWords) {
  const [old, now] = [before, after].map((line) => line.match(/[\p{L}\p{N}_]+|./gsu) ?? []);
  const [head, tail] = commonEnds(old, now);
  const middle = (words) => words.slice(head, words.length - tail);
  const aligned = [
    [" ", old.slice(0, head).join("")],
    ...align(middle(old), middle(now), maxWords),
    [" ", old.slice(old.length - tail).join("")],
  ];
  const side = (otherMark) => {
    const pieces = [];
    for (const [mark, word] of aligned.filter(([mark]) => mark !== otherMark)) {
      if (pieces.at(-1)?.[0] === (mark !== " ")) pieces.at(-1)[1] += word;
      else pieces.push([mark !== " ", word]);
    }
    return pieces.map(([isChanged, text]) => [isChanged, isChanged ? text : shortened(text)]);
  };
  return [side("+"), side("-")];
}

/** Leaves out the middle of a long stretch that has not changed. */
const shortened = (text) =>
  text.length > 200 ? `${text.slice(0, 60)} … ${text.slice(-60)}`.toWellFormed() : text;

/** Cuts a line into rows of bounded length. */
function toRows([mark, pieces]) {
  const rows = [[mark, []]];
  let length = 0;
  for (const [isChanged, text] of pieces) {
    for (const part of text.match(new RegExp(`.{1,${ROW_LENGTH}}`, "gsu")) ?? []) {
      if (length >= ROW_LENGTH) {
        rows.push([mark, []]);
        length = 0;
      }
      rows.at(-1)[1].push([isChanged, part]);
      length += part.length;
    }
  }
  return rows;
}

/** Returns the lengths of the common beginning and the common end of two sequences. */
function commonEnds(a, b) {
  const shorter = Math.min(a.length, b.length);
  let [head, tail] = [0, 0];
  while (head < shorter && a[head] === b[head]) head++;
  while (head + tail < shorter && a.at(-1 - tail) === b.at(-1 - tail)) tail++;
  return [head, tail];
}

const areEqual = (a, b) => a.length === b.length && commonEnds(a, b)[0] === a.length;
const marked = (mark, lines) => lines.map((line) => [mark, line]);

/** Returns the difference between two lists of lines as [mark, line], with the marks of diff -u. */
function diffLines(before, after) {
  const [head, tail] = commonEnds(before, after);
  const middle = (lines) => lines.slice(head, lines.length - tail);
  return [
    ...marked(" ", before.slice(0, head).slice(-3)),
    ...align(middle(before), middle(after), MAX_ALIGNED_LINES),
    ...marked(" ", before.slice(before.length - tail).slice(0, 3)),
  ];
}

/** Aligns lines or words by their longest common subsequence, unless there are too many for its table. */
function align(a, b, maxItems) {
  if (Math.max(a.length, b.length) > maxItems) return [...marked("-", a), ...marked("+", b)];
  const common = Array.from({ length: a.length + 1 }, () => new Uint16Array(b.length + 1));
  for (let i = a.length - 1; i >= 0; i--) {
    for (let j = b.length - 1; j >= 0; j--) {
      common[i][j] =
        a[i] === b[j] ? common[i + 1][j + 1] + 1 : Math.max(common[i + 1][j], common[i][j + 1]);
    }
  }
  const lines = [];
  let [i, j] = [0, 0];
  while (i < a.length && j < b.length) {
    if (a[i] === b[j]) {
      lines.push([" ", a[i++]]);
      j++;
    } else if (common[i + 1][j] >= common[i][j + 1]) {
      lines.push(["-", a[i++]]);
    } else {
      lines.push(["+", b[j++]]);
    }
  }
  return [...lines, ...marked("-", a.slice(i)), ...marked("+", b.slice(j))];
}
