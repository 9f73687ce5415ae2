// The playground and the browser that all steps of page.mjs share, and their common actions.

import assert from "node:assert/strict";
import { serveSources, startBrowser, startPlayground } from "./page_setup.mjs";

export const { PAGE_KEYS = 100_000, PAGE_SHOTS, PAGE_SOURCES } = process.env;
export const program = process.argv[2];
export const { members, stop } = await startPlayground(program);
export const [{ url }] = members;
export const browser = await startBrowser(process.argv[3]);
export const context = await browser.newContext({ viewport: { width: 1180, height: 830 } });
if (PAGE_SOURCES) await serveSources(context, PAGE_SOURCES);
export const page = await context.newPage();

/** Uncaught errors, violations of the policy, and requests to other hosts. */
export const faults = [];
page.on("pageerror", (error) => faults.push(error.stack));
page.on(
  "console",
  (line) => /Security Policy|Trusted/.test(line.text()) && faults.push(line.text()),
);
page.on("request", (sent) => new URL(sent.url()).origin === url || faults.push(sent.url()));

/** Headers of the test's own requests. They hold root's token once users are turned on. */
export const headers = {};

export async function send(method, path, body) {
  const response = await fetch(`${url}/${path}`, { method, body, headers });
  const bytes = Buffer.from(await response.arrayBuffer());
  assert(response.ok, `${method} ${path}: ${bytes.subarray(0, 200)}`);
  return bytes;
}

export const put = (path, value) => send("PUT", path, value);
export const get = async (path) => String(await send("GET", path));
export const post = (path, body) => send("POST", path, JSON.stringify(body));
export const role = (kind, name) => page.getByRole(kind, { name, exact: true });
export const click = (name) => role("button", name).first().click();
export const see = (selector, hasText) => page.locator(selector, { hasText }).first().waitFor();
export const visit = (hash) => page.goto(`${url}/-/ui#${hash}`);
export const config = (pool) => JSON.stringify({ host: "db.internal", pool, tls: true }, null, 2);

/** Writes numbered keys, a hundred in each revision. */
export async function putMany(prefix, total) {
  let next = 0;
  const operation = () => ({ put: { key: prefix + String(next++).padStart(7, "0"), value: "v" } });
  const writer = async () => {
    while (next < total) {
      const operations = JSON.stringify(Array.from({ length: 100 }, operation));
      await send("POST", "-/txn", `{"then":${operations}}`);
    }
  };
  await Promise.all(Array.from({ length: 8 }, writer));
}

/** Confirms the write in the dialog, and waits until the key is shown again. */
export async function confirm(name) {
  await page.locator("#dialog").getByRole("button", { name, exact: true }).click();
  await page.locator("#dialog").waitFor({ state: "hidden" });
  await see("#detail h3", "History");
}

export async function edit(value) {
  await click("Edit");
  await role("textbox", "Value").fill(value);
  await click("Review changes");
}

/** Checks that the view fits 380 pixels. Takes its screenshots if they are wanted. */
export async function look(name, shown = page) {
  const shoot = async (suffix, colorScheme) => {
    if (!PAGE_SHOTS) return;
    await shown.emulateMedia({ colorScheme });
    await shown.evaluate(() => scrollTo(0, 0));
    await shown.screenshot({ path: `${PAGE_SHOTS}/${name}-${suffix}.png` });
  };
  await shoot("dark", "dark");
  await shoot("light", "light");
  const wide = shown.viewportSize();
  await shown.setViewportSize({ ...wide, width: 380 });
  await shoot("narrow", "light");
  assert.equal(await shown.evaluate(() => document.documentElement.scrollWidth), 380);
  await shown.setViewportSize(wide);
}
