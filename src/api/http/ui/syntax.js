// Colours for JSON and YAML. Each line is read alone, so a part of a large value needs no other.
// The patterns never backtrack over more than one token, because values come from anybody.

const JSON_TOKEN =
  /(?<string>"[^"\\]*(?:\\.[^"\\]*)*"?)(?<name>:)?|(?<number>-?\d[\d.eE+-]*)|(?<word>true|false|null)/g;
const YAML_LINE =
  /^(?<lead>[ -]*)(?:(?<name>"[^"]*"|'[^']*'|[^\s"'#:-][^:#]*):(?=\s|$))?(?<rest>.*)$/su;

/** Returns whether a value is YAML, by its key or by its first line. */
function isYaml(key, text) {
  const first = /^(?!#).+/m.exec(text.slice(0, 4096))?.[0] ?? "";
  const looksLikeIt = /^(---|- |[\w.-]+:(\s|$))/.test(first) && text.trim().includes("\n");
  return /\.ya?ml$/i.test(key) || looksLikeIt;
}

/** Returns the pieces of a line of JSON as [class, text]. */
function jsonPieces(line) {
  const pieces = [];
  let end = 0;
  for (const { 0: token, index, groups } of line.matchAll(JSON_TOKEN)) {
    const kind = ["name", "string", "number", "word"].find((name) => groups[name]);
    pieces.push(["", line.slice(end, index)], [kind, token]);
    end = index + token.length;
  }
  return [...pieces, ["", line.slice(end)]];
}

/** Returns the pieces of a line of YAML as [class, text]. */
function yamlPieces(line) {
  const { lead, name, rest } = YAML_LINE.exec(line).groups;
  const quoted = /^\s*("[^"\\]*(?:\\.[^"\\]*)*"|'[^']*')/.exec(rest)?.[0].length ?? 0;
  const hash = rest.slice(quoted).search(/(^|\s)#/);
  const scalar = hash < 0 ? rest : rest.slice(0, quoted + hash);
  return [
    ["", lead],
    ["name", name ? `${name}:` : ""],
    [yamlScalarKind(scalar.trim()), scalar],
    ["comment", rest.slice(scalar.length)],
  ];
}

function yamlScalarKind(scalar) {
  if (/^[-+]?\d[\d._]*$/.test(scalar)) return "number";
  if (/^(true|false|null|~)$/i.test(scalar)) return "word";
  return /^([|>][-+]?|\{\}|\[\])$/.test(scalar) ? "" : "string";
}
