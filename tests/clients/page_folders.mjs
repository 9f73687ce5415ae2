// Steps of page.mjs for links into the tree, and for folders.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import {
  click,
  get,
  look,
  page,
  program,
  put,
  putMany,
  role,
  see,
  send,
  url,
  visit,
} from "./page_driver.mjs";

const revision = async () => JSON.parse(await get("-/status")).revision;
const inDialog = (name) => page.locator("#dialog").getByRole("button", { name }).click();

async function contents(prefix) {
  const lines = (await get(`${prefix}?list`)).split("\n").filter(Boolean).map(JSON.parse);
  return Object.fromEntries(lines.map((line) => [line.key, line.value ?? line.value_base64]));
}

async function previewRevert(moment) {
  await click("Revert");
  await role("textbox", "Time or revision").fill(String(moment));
  await click("Preview");
  await see("#dialog h2", "to revision");
}

async function opensTheTreeAtALinkedKey() {
  await visit("keys/users/0007654");
  await page.reload();
  await see("#tree [aria-current=true]", "0007654");
  const entry = await page.locator("#tree [aria-current=true]").boundingBox();
  const tree = await page.locator("#tree").boundingBox();
  assert(entry.y >= tree.y && entry.y < tree.y + tree.height);
  await click("Show from the start");
  await see("#tree a", "0000000");
  await click("users/");
}

async function measuresAndExportsAFolder() {
  await put("shop/prices/tea", "3");
  await put("shop/prices/cake", "4");
  await put("shop/logo", Buffer.from([0xff]));
  await visit("keys/shop/prices/tea");
  await page.locator("#detail h2").getByRole("link", { name: "shop/" }).click();
  await see("#detail dl", "Keys3Size43 B");
  await click("Export");
  await see("#dialog li", "shop/prices/cake");
  const downloading = page.waitForEvent("download");
  await inDialog("Download");
  const file = await (await downloading).path();
  const exported = await contents("shop/");
  await send("DELETE", "shop/?prefix");
  execFileSync(program, ["import", file, "--yes", "--endpoints", url]);
  assert.deepEqual(await contents("shop/"), exported);
}

async function revertsAFolderButNoLeasedKey() {
  const good = await contents("shop/");
  const before = await revision();
  await put("shop/prices/tea", "30");
  await put("shop/prices/cake", "4");
  await send("DELETE", "shop/logo");
  await put("shop/typo", "x");
  await put("shop/lock?ttl=600", "held");
  await previewRevert(before);
  assert.deepEqual(await page.locator("#dialog summary").allTextContents(), [
    "bring back shop/logo",
    "change shop/prices/tea",
    "delete shop/typo",
  ]);
  await see("#dialog", "because of a lease: 1 key");
  await see("#dialog del", "30");
  await look("revert");

  await put("shop/typo", "meant after all");
  await inDialog("Revert 3 keys");
  await see("#dialog [role=alert]", "Written before that: 0 of 3");
  await click("Close");
  await previewRevert(before);
  await inDialog("Revert 3 keys");
  await see("#dialog h2", "Reverted 3 keys");
  assert.deepEqual(await contents("shop/"), { ...good, "shop/lock": "held" });
  await click("Close");
  await previewRevert("now");
  await see("#dialog", "nothing to change");
  await click("Close");
}

async function abandonsAPreviewThatWasClosed() {
  const isList = (address) => address.search.includes("keys_only");
  let hold;
  const held = new Promise((resolve) => (hold = resolve));
  await page.route(isList, hold);
  await click("Revert");
  await role("textbox", "Time or revision").fill("now");
  await click("Preview");
  await held;
  await see("#dialog", "Comparing");
  const abandoned = page.waitForEvent("requestfailed", (sent) => isList(new URL(sent.url())));
  await click("Close");
  await abandoned;
  await page.unroute(isList);
}

async function deletesOnlyWhatThePreviewShowed() {
  await putMany("shop/orders/", 100);
  await put("shop/large", Buffer.alloc(1.4 * 2 ** 20, 0xfe));
  await put("shopping", "beside the folder");
  await click("Delete all");
  await see("#dialog h2", /Delete \d+ keys in shop\/\?/);
  await put("shop/unseen", "x");
  const { "shop/lock": _, ...unleased } = await contents("shop/");
  const before = await revision();
  await inDialog("Delete");
  await see("#dialog", "nothing was deleted");
  await inDialog("Delete");
  await see("#dialog", `a revert to revision ${before} brings back`);
  assert.deepEqual(Object.keys(await contents("shop")), ["shopping"]);
  await click("Close");

  // This takes several transactions, and one value fits none of them.
  await previewRevert(before);
  await inDialog(/^Revert/);
  await see("#dialog h2", "Reverted");
  assert.deepEqual(await contents("shop/"), unleased);
  await click("Close");
  await page.reload();
}

export const folderSteps = [
  opensTheTreeAtALinkedKey,
  measuresAndExportsAFolder,
  revertsAFolderButNoLeasedKey,
  abandonsAPreviewThatWasClosed,
  deletesOnlyWhatThePreviewShowed,
];
