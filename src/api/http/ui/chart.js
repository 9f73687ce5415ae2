// Chart of a rate over time, with its scale and the times of its ends.

/** Returns the lowest of 1, 2, 5, 10, 20 and so on, or of their fractions, that is not below a value. */
function roundedUp(value) {
  const power = 10 ** Math.floor(Math.log10(value));
  return [1, 2, 5, 10].map((step) => step * power).find((top) => top >= value);
}

function svgShape(tag, attributes) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const pair of Object.entries(attributes)) element.setAttribute(...pair);
  return element;
}

/** Returns a chart of samples { time, value }. `show` formats a value, and `minTop` is the least scale. */
function chart(samples, show, minTop) {
  const known = samples.filter(({ value }) => Number.isFinite(value));
  const top = roundedUp(Math.max(minTop, ...known.map(({ value }) => value)));
  // The first answer has no rates.
  const first = (samples[1] ?? samples[0]).time;
  const last = samples.at(-1).time;
  const x = (time) => (100 * (time - first)) / (last - first || 1);
  const points = known.map(({ time, value }) => `${x(time)},${50 - (50 * value) / top}`).join(" ");
  const svg = fill(
    svgShape("svg", { viewBox: "0 0 100 50", preserveAspectRatio: "none", "aria-hidden": true }),
    known.length > 1 && [
      svgShape("polygon", {
        points: `${x(known[0].time)},50 ${points} ${x(known.at(-1).time)},50`,
      }),
      svgShape("polyline", { points }),
    ],
  );
  return el(
    "div.chart",
    el("div.scale", el("span", show(top)), el("span", "0")),
    svg,
    el("div.times", el("span", showTime(first)), el("span", showTime(last))),
  );
}
